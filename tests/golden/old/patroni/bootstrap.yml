# Written by kbpg on the first db host only, so that this host initializes the cluster and is its first primary. It is
# read once; afterwards Patroni's dynamic configuration is in the consensus store.
bootstrap:
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 5
    maximum_lag_on_failover: 1125899906842624
    primary_start_timeout: 0
    stall_timeout: 20
    check_timeline: true
    failsafe_mode: true
    synchronous_mode: true
    synchronous_mode_strict: true
    synchronous_node_count: 1
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        app.secret_sauce: '{{ not a template }} %(nor) $this'
        checkpoint_completion_target: '0.9'
        checkpoint_timeout: 15min
        client_connection_check_interval: 10s
        effective_cache_size: 768MB
        effective_io_concurrency: 200
        jit: 'on'
        log_autovacuum_min_duration: 10s
        log_checkpoints: 'on'
        log_connections: 'on'
        log_disconnections: 'on'
        log_line_prefix: '%m ''one'' "two" \three #four: '
        log_lock_waits: 'on'
        log_statement: ddl
        log_temp_files: 64MB
        logging_collector: 'off'
        maintenance_work_mem: 64MB
        max_connections: 90
        max_parallel_maintenance_workers: 1
        max_parallel_workers: 2
        max_parallel_workers_per_gather: 1
        max_replication_slots: 10
        max_slot_wal_keep_size: 4GB
        max_wal_senders: 10
        max_wal_size: 1GB
        max_worker_processes: 8
        min_wal_size: 256MB
        password_encryption: scram-sha-256
        pg_stat_statements.track_utility: 'off'
        random_page_cost: 4.0
        shared_buffers: 256MB
        shared_preload_libraries: pg_stat_statements
        superuser_reserved_connections: 5
        synchronous_commit: 'on'
        tcp_keepalives_count: 3
        tcp_keepalives_idle: 30
        tcp_keepalives_interval: 10
        wal_compression: pglz
        wal_keep_size: 1280MB
        wal_level: replica
        wal_log_hints: 'on'
        wal_retrieve_retry_interval: 500ms
        wal_sender_timeout: 20s
        work_mem: 3MB
  initdb:
    - encoding: UTF8
    - locale: "en_US.UTF-8"
    - data-checksums
    - auth-local: peer
    - auth-host: scram-sha-256
