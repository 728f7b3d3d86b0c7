# Written by kbpg for db-slave-02; changes made here are undone by its next run.
# Patroni merges all *.yml files in this directory in name order. The passwords are in secrets.yml.
# tls: require
scope: "keybuzz"
name: "db-slave-02"

log:
  level: INFO
  format: '%(asctime)s %(levelname)s: %(message)s'
  # Do not repeat the same status line every loop_wait.
  deduplicate_heartbeat_logs: true

restapi:
  listen: "10.0.0.122:8008"
  connect_address: "10.0.0.122:8008"
  certfile: /etc/patroni/tls/server.crt
  keyfile: /etc/patroni/tls/server.key
  cafile: /etc/patroni/tls/ca.crt
  # Requests that change something need a client certificate from this cluster's CA, and the password.
  verify_client: optional
  # An idle connection holds a thread until it times out after 5 s. Even with 500 of them, threads and listen backlog
  # must remain for HAProxy's health checks.
  thread_pool_size: 640
  request_queue_size: 512
  # Only the db hosts may change something. kbpg sends its own requests from there.
  allowlist:
    - "10.0.0.120/32"
    - "10.0.0.121/32"
    - "10.0.0.122/32"

# The client certificate for patronictl and for requests to other members.
ctl:
  certfile: /etc/patroni/tls/server.crt
  keyfile: /etc/patroni/tls/server.key
  cacert: /etc/patroni/tls/ca.crt

raft:
  # Raft identifies members by these strings, so they must be identical on all nodes. Its messages are Python pickles,
  # so it requires a password and listens only on the cluster address.
  self_addr: "10.0.0.122:7000"
  bind_addr: "10.0.0.122:7000"
  partner_addrs:
    - "10.0.0.120:7000"
    - "10.0.0.121:7000"
  data_dir: /var/lib/raft

postgresql:
  listen: "10.0.0.122,127.0.0.1:5432"
  connect_address: "10.0.0.122:5432"
  data_dir: /var/lib/postgresql/data/pgdata
  bin_dir: "/usr/lib/postgresql/16/bin"
  pgpass: /run/postgresql/pgpass
  use_unix_socket: true
  # The first method fails at once, unless `kbpg reinit --from-backup` has left a request.
  create_replica_methods: [backup_if_requested, basebackup]
  backup_if_requested:
    command: sh -c '[ -e /tmp/replica-restore.json ] && exec python3 /etc/pgbackrest/backup.py restore-replica'
    keep_data: true
    no_params: true
  # A new replica does not wait for a spread checkpoint.
  basebackup:
    - checkpoint: fast
  # Patroni never deletes intact data. `kbpg diagnose` reports a replica that cannot be rewound.
  remove_data_directory_on_rewind_failure: false
  remove_data_directory_on_diverged_timelines: false
  parameters:
    unix_socket_directories: /var/run/postgresql
    # TLS is always offered; pg_hba decides whether it is required.
    ssl: 'on'
    ssl_cert_file: /etc/patroni/tls/server.crt
    ssl_key_file: /etc/patroni/tls/server.key
    ssl_ca_file: /etc/patroni/tls/ca.crt
  pg_ident:
    - "kbpg postgres kb_admin"
  pg_hba:
    # The container's user is the superuser on the Unix socket: for Patroni, and for emergency access.
    - "local all kb_admin peer map=kbpg"
    # This role exists only while an import loads its copy.
    - "local kbpg_import kbpg_import scram-sha-256"
    # Patroni and kbpg on this node; replication, pg_rewind and administration from the other nodes.
    - "hostssl replication replicator 127.0.0.1/32 scram-sha-256"
    - "hostssl postgres rewind_user 127.0.0.1/32 scram-sha-256"
    - "hostssl all kb_admin 127.0.0.1/32 scram-sha-256"
    - "hostssl replication replicator 10.0.0.120/32 scram-sha-256"
    - "hostssl postgres rewind_user 10.0.0.120/32 scram-sha-256"
    - "hostssl all kb_admin 10.0.0.120/32 scram-sha-256"
    - "hostssl replication replicator 10.0.0.121/32 scram-sha-256"
    - "hostssl postgres rewind_user 10.0.0.121/32 scram-sha-256"
    - "hostssl all kb_admin 10.0.0.121/32 scram-sha-256"
    - "hostssl replication replicator 10.0.0.122/32 scram-sha-256"
    - "hostssl postgres rewind_user 10.0.0.122/32 scram-sha-256"
    - "hostssl all kb_admin 10.0.0.122/32 scram-sha-256"
    # Applications connect only through the proxies.
    - "hostssl all replicator,rewind_user 10.0.0.11/32 reject"
    - "hostssl all all 10.0.0.11/32 scram-sha-256"
    - "hostssl all replicator,rewind_user 10.0.0.12/32 reject"
    - "hostssl all all 10.0.0.12/32 scram-sha-256"
    # Exception: the metrics exporter on each node.
    - "hostssl all kbpg_metrics 10.0.0.120/32 scram-sha-256"
    - "hostssl all kbpg_metrics 10.0.0.121/32 scram-sha-256"
    - "hostssl all kbpg_metrics 10.0.0.122/32 scram-sha-256"

# Patroni writes to this file each time it renews the leader lock, and kbpg's watchdog kills it if the writes stop.
# `testing` is Patroni's only watchdog driver that accepts a regular file.
watchdog:
  mode: automatic
  driver: testing
  device: /run/postgresql/watchdog
  safety_margin: 0

# For kbpg's code in node.zip.
kbpg:
  disk_reserve: 536870912
  strict: true

tags:
  # kbpg keeps a host from joining unless the primary lists it here.
  db_hosts: "10.0.0.120 10.0.0.121 10.0.0.122"
