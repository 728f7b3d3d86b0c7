# The panels of Grafana's dashboards. After a change: python script/dashboards.py
#
# queries: PromQL by legend. $here matches the cluster, $hosts the cluster and the selected hosts, $pools PgBouncer's
# pools on those hosts, except its console; $__rate_interval is Grafana's.
# unit: a Grafana unit. limits: colours by threshold. job: the job whose hosts can be selected. Defaults: width 12 (of
# 24), height 8, kind curves.

cluster:
  title: Cluster
  panels:
    - title: Primary
      kind: name
      width: 6
      height: 4
      queries:
        "{{host}}": max by (host) (patroni_primary{$here}) == 1
    - title: Proxies that reach the primary
      kind: number
      width: 6
      height: 4
      limits: {0: red, 1: orange, 2: green}
      queries:
        proxies: sum(haproxy_backend_active_servers{$here, proxy="primary"} == bool 1)
    - title: Synchronous standbys
      about: "There are none with cluster.synchronous: off."
      kind: number
      width: 6
      height: 4
      limits: {0: red, 1: green}
      queries:
        replicas: sum({__name__=~"patroni_(quorum|sync)_standby", $here})
    - title: Time since the last health check
      about: The age of the findings below. kbpg monitoring watch runs the checks.
      kind: number
      width: 6
      height: 4
      unit: s
      limits: {0: green, 900: orange, 3600: red}
      queries:
        ago: time() - max(kbpg_check_finished_seconds{$here})
    - title: Findings
      about: The problems that kbpg diagnose has found, and how to fix them. An empty table means that there are none.
      kind: findings
      width: 24
      queries:
        # Several proxies export the findings, and one may have a stale file
        "": >-
          max by (severity, on, title, remedy) (kbpg_finding{$here} and on (host) kbpg_check_finished_seconds{$here}
          == on () group_left () max(kbpg_check_finished_seconds{$here}))
    - title: Node roles
      kind: roles
      queries:
        "{{host}}": max by (host) (patroni_primary{$here})
    - title: Commits
      about: Per second and database, on all nodes. Includes read-only transactions.
      unit: ops
      queries:
        "{{datname}}": >-
          sum by (datname) (rate(pg_stat_database_xact_commit{$here, datname!~"template.*|"}[$__rate_interval]))
    - title: PostgreSQL connections in use
      unit: percentunit
      most: 1
      limits: {0: green, 0.85: red}
      queries:
        "{{host}}": >-
          sum by (host) (pg_stat_activity_count{$here}) / on (host) max by (host) (pg_settings_max_connections{$here})
    - title: Waiting PgBouncer clients
      about: Clients wait when all connections in their pool are in use, or there is no primary.
      queries:
        "{{host}}": sum by (host) (pgbouncer_pools_client_waiting_connections{$here, database!="pgbouncer"})
    - title: Write downtime after a primary failure (RTO)
      about: The worst case predicted from the configured timers, and the time measured in the last kbpg drill.
      kind: bars
      unit: s
      queries:
        "{{fault}}, predicted": max by (fault) (kbpg_recovery_predicted_seconds{$here, case="worst"})
        "{{fault}}, measured": max by (fault) (kbpg_recovery_measured_seconds{$here})
    - title: Time until certificates expire
      about: ca is the CA certificate, kbpg is kbpg's own. kbpg apply-all renews those with less than 455 days left.
      kind: bars
      unit: s
      limits: {0: red, 1209600: orange, 2592000: green}
      queries:
        "{{name}}": min by (name) (kbpg_certificate_expires_seconds{$here}) - time()

hosts:
  title: Hosts
  job: host
  panels:
    - title: CPU usage
      unit: percentunit
      most: 1
      limits: {0: green, 0.9: red}
      queries:
        "{{host}}": 1 - avg by (host) (rate(node_cpu_seconds_total{$hosts, mode="idle"}[$__rate_interval]))
    - title: Load average per CPU
      about: Processes that are running, or waiting for a CPU or a disk. Above 1, some are waiting.
      queries:
        "{{host}}": >-
          max by (host) (node_load1{$hosts})
          / on (host) count by (host) (node_cpu_seconds_total{$hosts, mode="idle"})
    - title: Memory in use
      about: Excludes reclaimable memory, such as the page cache.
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
    - title: Disk utilization
      about: The fraction of time that a disk was busy.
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
    - title: Top statements by total time
      about: Execution seconds per second. For a statement's text, run kbpg queries show QUERYID.
      width: 24
      queries:
        "{{datname}} {{queryid}}": >-
          topk(10, sum by (datname, queryid) (rate(pg_stat_statements_seconds_total{$hosts}[$__rate_interval])))
    - title: Mean time per call
      about: For the top statements by total time.
      unit: s
      queries:
        "{{datname}} {{queryid}}": >-
          sum by (datname, queryid) (rate(pg_stat_statements_seconds_total{$hosts}[$__rate_interval]))
          / (sum by (datname, queryid) (rate(pg_stat_statements_calls_total{$hosts}[$__rate_interval])) > 0)
          and topk(10, sum by (datname, queryid) (rate(pg_stat_statements_seconds_total{$hosts}[$__rate_interval])))
    - title: Calls
      about: Per second, for the most frequently called statements.
      unit: ops
      queries:
        "{{datname}} {{queryid}}": >-
          topk(10, sum by (datname, queryid) (rate(pg_stat_statements_calls_total{$hosts}[$__rate_interval])))
    - title: Rows
      about: Per second, for the statements that return or change the most rows.
      unit: ops
      queries:
        "{{datname}} {{queryid}}": >-
          topk(10, sum by (datname, queryid) (rate(pg_stat_statements_rows_total{$hosts}[$__rate_interval])))
    - title: Buffer cache misses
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
      about: Written by sorts and joins that exceed work_mem.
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
    - title: Mean query time
      unit: s
      queries:
        "{{host}} {{database}}": >-
          sum by (host, database) (rate(pgbouncer_stats_queries_duration_seconds_total{$pools}[$__rate_interval]))
          / (sum by (host, database) (rate(pgbouncer_stats_queries_pooled_total{$pools}[$__rate_interval])) > 0)
    - title: Active server connections
      queries:
        "{{host}} {{database}}": sum by (host, database) (pgbouncer_pools_server_active_connections{$pools})

replication:
  title: Replication
  job: postgresql
  panels:
    - title: Replication lag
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
        # Each position is 0 where it does not apply, so their sum is continuous across a change of primary
        primary: rate(max(patroni_xlog_location{$here} + patroni_xlog_replayed_location{$here})[5m:15s])
    - title: Synchronous standbys
      limits: {0: red, 1: green}
      queries:
        replicas: sum({__name__=~"patroni_(quorum|sync)_standby", $here})
    - title: WAL retained by replication slots
      about: The primary keeps all WAL that a slot still needs. An unused slot fills the disk.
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
    - title: Time since the last backup
      kind: number
      unit: s
      limits: {0: green, 93600: red}
      queries:
        ago: time() - max(kbpg_backup_newest_seconds{$here})
    - title: Time since the last successful restore test
      about: A restore test restores a backup next to the live cluster and verifies it.
      kind: number
      unit: s
      limits: {0: green, 691200: red}
      queries:
        ago: time() - max(kbpg_backup_proof_seconds{$here})
    - title: Time since WAL was last archived
      about: An idle cluster archives nothing. A restore from the archive may be missing the changes made since then.
      unit: s
      queries:
        "{{host}}": max by (host) (pg_stat_archiver_last_archive_age{$here} and on (host) patroni_primary{$here} == 1)
    - title: Archived WAL segments and failed attempts
      about: Segments of 16 MB per second, on the primary.
      unit: ops
      queries:
        archived: sum(rate(pg_stat_archiver_archived_count{$here}[$__rate_interval]) and on (host) patroni_primary{$here} == 1)
        failed: sum(rate(pg_stat_archiver_failed_count{$here}[$__rate_interval]) and on (host) patroni_primary{$here} == 1)
