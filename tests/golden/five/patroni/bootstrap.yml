# Written by kbpg on the first db host only, so that this host initializes the cluster and is its first primary. It is
# read once; afterwards Patroni's dynamic configuration is in the consensus store.
bootstrap:
  dcs:
    ttl: 30
    loop_wait: 5
    retry_timeout: 10
    maximum_lag_on_failover: 1125899906842624
    primary_start_timeout: 60
    stall_timeout: 20
    check_timeline: true
    failsafe_mode: true
    synchronous_mode: quorum
    synchronous_mode_strict: false
    synchronous_node_count: 2
    member_slots_ttl: 86400
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        archive_command: test -e /etc/pgbackrest/archive.env -o -e /etc/pgbackrest/archive.sh -a ! -e standby.signal && sh /etc/pgbackrest/archive.sh %p five-nodes
        archive_mode: always
        archive_timeout: 1min
        checkpoint_completion_target: '0.9'
        checkpoint_timeout: 15min
        client_connection_check_interval: 10s
        effective_cache_size: 48GB
        effective_io_concurrency: 200
        jit: 'off'
        log_autovacuum_min_duration: 10s
        log_checkpoints: 'on'
        log_connections: 'on'
        log_disconnections: 'on'
        log_line_prefix: "%m [%p] (%b) %a\t"
        log_lock_waits: 'on'
        log_statement: ddl
        log_temp_files: 64MB
        logging_collector: 'off'
        maintenance_work_mem: 2GB
        max_connections: 1060
        max_parallel_maintenance_workers: 4
        max_parallel_workers: 16
        max_parallel_workers_per_gather: 4
        max_replication_slots: 12
        max_slot_wal_keep_size: 32GB
        max_wal_senders: 12
        max_wal_size: 8GB
        max_worker_processes: 16
        min_wal_size: 2GB
        password_encryption: scram-sha-256
        pg_stat_statements.track_utility: 'off'
        random_page_cost: '1.1'
        shared_buffers: 16GB
        shared_preload_libraries: pg_stat_statements
        superuser_reserved_connections: 5
        synchronous_commit: 'on'
        tcp_keepalives_count: 3
        tcp_keepalives_idle: 30
        tcp_keepalives_interval: 10
        wal_compression: pglz
        wal_keep_size: 10GB
        wal_level: replica
        wal_log_hints: 'on'
        wal_retrieve_retry_interval: 500ms
        wal_sender_timeout: 20s
        work_mem: 23MB
  initdb:
    - encoding: UTF8
    - locale: "C.UTF-8"
    - data-checksums
    - auth-local: peer
    - auth-host: scram-sha-256
