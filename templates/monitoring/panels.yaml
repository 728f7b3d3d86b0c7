# The panels of Grafana's dashboards. After a change: python -m kbpg.monitoring.services.dashboards
#
# queries: what a curve is called, and PromQL. $here is the matcher of the cluster, $hosts that of the cluster and the
# chosen hosts, $pools that of PgBouncer's pools there, without its console; $__rate_interval is Grafana's.
# unit: one of Grafana's. limits: colours from a value on. job: of which hosts one may choose. Defaults: width 12 (of
# 24), height 8, kind curves.

cluster:
  title: Cluster
  panels:
    - title: Leader
      kind: name
      width: 6
      height: 4
      queries:
        "{{host}}": max by (host) (patroni_primary{$here}) == 1
    - title: Proxies that find the leader
      kind: number
      width: 6
      height: 4
      limits: {0: red, 1: orange, 2: green}
      queries:
        proxies: sum(haproxy_backend_active_servers{$here, proxy="primary"} == bool 1)
    - title: Replicas that confirm commits
      about: "With cluster.synchronous: off there is none."
      kind: number
      width: 6
      height: 4
      limits: {0: red, 1: green}
      queries:
        replicas: sum({__name__=~"patroni_(quorum|sync)_standby", $here})
    - title: kbpg looked this long ago
      about: What is wrong, below, is as old. kbpg monitoring watch looks.
      kind: number
      width: 6
      height: 4
      unit: s
      limits: {0: green, 900: orange, 3600: red}
      queries:
        ago: time() - max(kbpg_check_finished_seconds{$here})
    - title: What is wrong
      about: What kbpg diagnose finds, and what mends it. Without a row nothing is wrong.
      kind: findings
      width: 24
      queries:
        # Of several proxies that pass findings on, one may have an old file
        "": >-
          max by (severity, on, title, remedy) (kbpg_finding{$here} and on (host) kbpg_check_finished_seconds{$here}
          == on () group_left () max(kbpg_check_finished_seconds{$here}))
    - title: Who leads
      kind: roles
      queries:
        "{{host}}": max by (host) (patroni_primary{$here})
    - title: Commits
      about: Per second, on all nodes, by database. What only reads counts too.
      unit: ops
      queries:
        "{{datname}}": >-
          sum by (datname) (rate(pg_stat_database_xact_commit{$here, datname!~"template.*|"}[$__rate_interval]))
    - title: PostgreSQL's connections in use
      unit: percentunit
      most: 1
      limits: {0: green, 0.85: red}
      queries:
        "{{host}}": >-
          sum by (host) (pg_stat_activity_count{$here}) / on (host) max by (host) (pg_settings_max_connections{$here})
    - title: Clients that wait for PgBouncer
      about: All connections of their pool are in use, or there is no leader.
      queries:
        "{{host}}": sum by (host) (pgbouncer_pools_client_waiting_connections{$here, database!="pgbouncer"})
    - title: How long writes stop after a fault of the leader
      about: At most, by the configured timers, and for how long they did in the last kbpg drill.
      kind: bars
      unit: s
      queries:
        "{{fault}}, predicted": max by (fault) (kbpg_recovery_predicted_seconds{$here, case="worst"})
        "{{fault}}, measured": max by (fault) (kbpg_recovery_measured_seconds{$here})
    - title: Certificates last
      about: ca is the authority's, kbpg is kbpg's own. kbpg apply-all renews those with less than 455 days left.
      kind: bars
      unit: s
      limits: {0: red, 1209600: orange, 2592000: green}
      queries:
        "{{name}}": min by (name) (kbpg_certificate_expires_seconds{$here}) - time()

hosts:
  title: Hosts
  job: host
  panels:
    - title: Processors in use
      unit: percentunit
      most: 1
      limits: {0: green, 0.9: red}
      queries:
        "{{host}}": 1 - avg by (host) (rate(node_cpu_seconds_total{$hosts, mode="idle"}[$__rate_interval]))
    - title: Load for each processor
      about: Processes that run, or wait for a processor or a disk. Above 1 some wait.
      queries:
        "{{host}}": >-
          max by (host) (node_load1{$hosts})
          / on (host) count by (host) (node_cpu_seconds_total{$hosts, mode="idle"})
    - title: Memory in use
      about: Without what the system would give back, such as its cache of files.
      unit: percentunit
      most: 1
      limits: {0: green, 0.9: red}
      queries:
        "{{host}}": 1 - max by (host) (node_memory_MemAvailable_bytes{$hosts} / node_memory_MemTotal_bytes{$hosts})
    - title: Disk space in use
      unit: percentunit
      most: 1
      limits: {0: green, 0.8: orange, 0.9: red}
      queries:
        "{{host}} {{device}}": >-
          1 - min by (host, device) (node_filesystem_avail_bytes{$hosts} / node_filesystem_size_bytes{$hosts})
    - title: Disks busy
      about: The share of time in which a disk had something to do.
      unit: percentunit
      most: 1
      limits: {0: green, 0.9: red}
      queries:
        "{{host}} {{device}}": max by (host, device) (rate(node_disk_io_time_seconds_total{$hosts}[$__rate_interval]))
    - title: Network
      unit: Bps
      queries:
        "{{host}} in": >-
          sum by (host) (rate(node_network_receive_bytes_total{$hosts, device!="lo"}[$__rate_interval]))
        "{{host}} out": >-
          sum by (host) (rate(node_network_transmit_bytes_total{$hosts, device!="lo"}[$__rate_interval]))

queries:
  title: Queries
  job: postgresql
  panels:
    - title: Statements that take most time
      about: Seconds of work in each second. kbpg queries shows the text of a queryid.
      width: 24
      queries:
        "{{datname}} {{queryid}}": >-
          topk(10, sum by (datname, queryid) (rate(pg_stat_statements_seconds_total{$hosts}[$__rate_interval])))
    - title: Time of one call
      about: Of the statements that take most time.
      unit: s
      queries:
        "{{datname}} {{queryid}}": >-
          sum by (datname, queryid) (rate(pg_stat_statements_seconds_total{$hosts}[$__rate_interval]))
          / (sum by (datname, queryid) (rate(pg_stat_statements_calls_total{$hosts}[$__rate_interval])) > 0)
          and topk(10, sum by (datname, queryid) (rate(pg_stat_statements_seconds_total{$hosts}[$__rate_interval])))
    - title: Calls
      about: Of the statements that are called most, per second.
      unit: ops
      queries:
        "{{datname}} {{queryid}}": >-
          topk(10, sum by (datname, queryid) (rate(pg_stat_statements_calls_total{$hosts}[$__rate_interval])))
    - title: Rows
      about: Of the statements that return or change most, per second.
      unit: ops
      queries:
        "{{datname}} {{queryid}}": >-
          topk(10, sum by (datname, queryid) (rate(pg_stat_statements_rows_total{$hosts}[$__rate_interval])))
    - title: Read past PostgreSQL's own memory
      about: Blocks of 8 kB per second that were not in shared_buffers.
      unit: ops
      queries:
        "{{host}}": sum by (host) (rate(pg_stat_database_blks_read{$hosts}[$__rate_interval]))
    - title: Longest transaction
      unit: s
      limits: {0: green, 3600: red}
      queries:
        "{{host}} {{datname}}": >-
          max by (host, datname) (pg_stat_activity_max_tx_duration{$hosts, datname!~"template.*"})
    - title: Temporary files
      about: What sorts and joins write because it is more than work_mem.
      unit: Bps
      queries:
        "{{host}} {{datname}}": >-
          sum by (host, datname) (rate(pg_stat_database_temp_bytes{$hosts, datname!~"template.*|"}[$__rate_interval]))

pooler:
  title: PgBouncer
  job: pgbouncer
  panels:
    - title: Clients
      queries:
        "{{host}}": >-
          sum by (host) (pgbouncer_pools_client_active_connections{$pools}
          + pgbouncer_pools_client_waiting_connections{$pools})
    - title: Longest wait for a connection
      unit: s
      limits: {0: green, 5: red}
      queries:
        "{{host}} {{database}}": max by (host, database) (pgbouncer_pools_client_maxwait_seconds{$pools})
    - title: Queries
      about: Per second.
      unit: ops
      queries:
        "{{host}} {{database}}": >-
          sum by (host, database) (rate(pgbouncer_stats_queries_pooled_total{$pools}[$__rate_interval]))
    - title: Time of one query
      unit: s
      queries:
        "{{host}} {{database}}": >-
          sum by (host, database) (rate(pgbouncer_stats_queries_duration_seconds_total{$pools}[$__rate_interval]))
          / (sum by (host, database) (rate(pgbouncer_stats_queries_pooled_total{$pools}[$__rate_interval])) > 0)
    - title: Connections to PostgreSQL at work
      queries:
        "{{host}} {{database}}": sum by (host, database) (pgbouncer_pools_server_active_connections{$pools})

replication:
  title: Replication
  job: postgresql
  panels:
    - title: Replicas behind the leader
      unit: bytes
      limits: {0: green, 16777216: red}
      about: WAL that a replica has not replayed. Above haproxy.replica_max_lag (16 MB) it serves no reads.
      queries:
        "{{host}}": >-
          clamp_min(scalar(max(patroni_xlog_location{$here})) - max by (host) (patroni_xlog_replayed_location{$hosts}
          and patroni_replica{$hosts} == 1 and patroni_postgres_running{$hosts} == 1), 0)
    - title: WAL written
      unit: Bps
      queries:
        # Each position is 0 where it has no meaning; together they go on when another node leads
        leader: rate(max(patroni_xlog_location{$here} + patroni_xlog_replayed_location{$here})[5m:15s])
    - title: Replicas that confirm commits
      limits: {0: red, 1: green}
      queries:
        replicas: sum({__name__=~"patroni_(quorum|sync)_standby", $here})
    - title: WAL kept for a slot
      about: The leader removes none that a slot still wants. One that nobody uses fills the disk.
      unit: bytes
      queries:
        "{{slot_name}}": >-
          max by (slot_name) (pg_replication_slots_pg_wal_lsn_diff{$here} and on (host) patroni_primary{$here} == 1)
    - title: WAL on disk
      unit: bytes
      queries:
        "{{host}}": max by (host) (pg_wal_size_bytes{$hosts})
    - title: Timeline
      about: A step is a failover or a switchover.
      queries:
        "{{host}}": max by (host) (patroni_postgres_timeline{$hosts})

backups:
  title: Backups
  panels:
    - title: Newest backup ended this long ago
      kind: number
      unit: s
      limits: {0: green, 93600: red}
      queries:
        ago: time() - max(kbpg_backup_newest_seconds{$here})
    - title: A backup was proven this long ago
      about: It was restored beside the cluster, and was good.
      kind: number
      unit: s
      limits: {0: green, 691200: red}
      queries:
        ago: time() - max(kbpg_backup_proof_seconds{$here})
    - title: WAL was archived this long ago
      about: Where nothing is written nothing is archived. As long as that a restore may go back at least.
      unit: s
      queries:
        "{{host}}": max by (host) (pg_stat_archiver_last_archive_age{$here} and on (host) patroni_primary{$here} == 1)
    - title: Files of WAL archived, and failed attempts
      about: Segments of 16 MB per second, on the primary.
      unit: ops
      queries:
        archived: sum(rate(pg_stat_archiver_archived_count{$here}[$__rate_interval]) and on (host) patroni_primary{$here} == 1)
        failed: sum(rate(pg_stat_archiver_failed_count{$here}[$__rate_interval]) and on (host) patroni_primary{$here} == 1)
