cluster: {name: keybuzz}
postgresql:
  memory: 1MB
  max_connections: 10
  parameters:
    listen_addresses: "*"
    hba_file: /etc/pg_hba.conf
    synchronous_standby_names: "*"
    recovery_target_time: now
    TimeZone: UTC
    "no such; name": 1
    max_parallel_maintenance_workers: 4
    synchronous_commit: off
    max_wal_senders: 2
    max_worker_processes: many
    track_commit_timestamp: perhaps
db:
  - {name: db-master-01, address: 10.0.0.120}
  - {name: db-slave-01, address: 10.0.0.121}
  - {name: db-slave-02, address: 10.0.0.122}
proxies:
  - {name: haproxy-01, address: 10.0.0.11}
  - {name: haproxy-02, address: 10.0.0.12}
versions: {pgvector: 0.8.1}
