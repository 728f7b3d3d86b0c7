# The inventory describes the desired state of the cluster. `kbpg apply-all` applies it.
#
# Lines that begin with `#key:` show defaults, so removing the # changes nothing; lines that begin with `# ` are
# comments. `kbpg inventory check` validates this file without contacting any host, and `kbpg inventory schema` prints
# its JSON Schema for editors. The full reference is docs/inventory.md.
#
# Sizes: bytes, or kB, MB, GB, TB (1024). Durations: seconds, or 90s, 30m, 1h. Paths: relative to this file, or ~/.

cluster:
  # Patroni's scope: lower-case letters, digits, _ and -. Cannot be changed after install.
  name: keybuzz
  # Require a confirmation for an outdated inventory, and for changes such as removing a host or a backup repository
  # (docs/teams.md).
  protect: true
  # Patroni's namespace in the consensus store. kbpg upgrade finish sets it; it cannot be changed by hand.
  #namespace: null
  # The application database.
  #database: keybuzz
  # The superuser, used by administrators and by kbpg.
  #superuser: kb_admin
  # The role the application connects as.
  #app_user: kb_app
  # Directory on every host that holds kbpg's files and the data. Cannot be changed after install.
  #base_dir: /opt/keybuzz
  # Address or name of a load balancer in front of the proxies.
  # kbpg does not manage it, but adds it to connection strings, the certificates and the rules of prepare.firewall.
  # See docs/connecting.md for its requirements. null: none; connection strings list all proxies.
  #load_balancer: null
  # An unused address on the proxies' network, which keepalived assigns to a proxy that can serve clients. It requires
  # proxy_listen: any. Most cloud networks need a load balancer instead (docs/virtual-ip.md).
  #virtual_ip: null
  # Where the proxies listen for clients (ports.primary, replicas, pgbouncer):
  #   host  on the proxy's address and 127.0.0.1
  #   any   on all IPv4 addresses of the proxy: for a virtual IP address
  # A change recreates PgBouncer on one proxy at a time, and its clients have to reconnect.
  #proxy_listen: host
  # Replication mode, which decides whether acknowledged commits survive the loss of the primary:
  #   strict  a commit waits for any one replica (any two with five hosts), also if none is left
  #   quorum  the same, but with no replica left, the primary commits alone
  #   off     asynchronous: a failover may lose acknowledged commits
  # Patroni before 4.0 has no quorum commit and uses named synchronous standbys instead (synchronous_mode: true).
  #synchronous: strict
  # Whether the primary keeps accepting writes without a quorum in the consensus store, as long as it reaches Patroni
  # on every other db host.
  failsafe_mode: true

# File with role names and passwords. Step 00 generates them and never overwrites them.
#credentials: credentials/postgres.env

versions:
  # Major version: 16, 17, 18 or 19. After install, only kbpg upgrade changes it.
  #postgresql: 16
  # From 3.3.6 to 5.x.
  #patroni: 5.0.0
  # A change updates the extension in the inventory's databases.
  pgvector: 0.8.7
  # A version such as 2.60.0 pins it. null: the newest that passes a self-test; image updates move it forward.
  #pgbackrest: null
  # Python in the Patroni image, 3.11 to 3.15, in quotes.
  #python: "3.12"

# Where Patroni keeps the leader lock: raft, inside Patroni; etcd, in a container on each db host; or external-etcd, in
# an existing etcd. Without this key: raft. apply-all migrates a running cluster (docs/etcd.md).
#consensus: raft

# For consensus: external-etcd. See docs/etcd.md for all keys. For example:
#   {endpoints: [https://10.0.0.31:2379, https://10.0.0.32:2379, https://10.0.0.33:2379], ca: etcd-ca.crt}
#external_etcd: null

# How quickly a failure leads to a failover: a preset for the timers of Patroni, HAProxy and PgBouncer.
#   instant   after the primary is unresponsive for 10 s; health checks every 0.5 s; needs spare CPU time
#   fast      20 s; checks every 0.5 s
#   balanced  30 s; checks every second
#   tolerant  60 s; checks every 2 s; a crashed PostgreSQL gets a minute to restart on the same host
# docs/inventory.md lists each preset's keys and its predicted recovery times.
# The defaults shown below are those of fast; a key that you set overrides the preset.
failover: fast

# Patroni's timers. Patroni requires loop_wait + 2 * retry_timeout <= ttl.
timers:
  # Seconds until the leader lock of an unresponsive primary expires, at least 10. Losing its host stops writes for
  # about that long.
  #ttl: 20
  # Seconds between runs of Patroni's HA loop; at least 1.
  #loop_wait: 2
  # Seconds for which Patroni retries PostgreSQL and the consensus store before it demotes the primary; at least 3.
  #retry_timeout: 5
  # Seconds a crashed primary may take to restart before a failover; 0: fail over immediately.
  #primary_start_timeout: 0
  # Seconds for which the primary's disk or postmaster may hang before a failover; 0: never (docs/incidents.md).
  #stall_timeout: 20
  # Replication lag up to which a replica can be promoted. Applies only with synchronous: off.
  #maximum_lag_on_failover: 1MB
  # How long the primary retains WAL for a replica that is down, up to max_slot_wal_keep_size.
  #member_slots_ttl: 24h

# TCP ports, 1024 or higher.
ports:
  # On the db hosts. The first three cannot be changed after install, nor etcd's while it is in use.
  #postgresql: 5432
  #patroni: 8008
  #raft: 7000
  #etcd: 2379
  #etcd_peer: 2380
  # On the proxies: HAProxy to the primary, HAProxy to the replicas (read-only, unless haproxy.read_fallback sends the
  # session to the primary and it does not request read-only mode), HAProxy's statistics and metrics, PgBouncer.
  #primary: 5432
  #replicas: 5433
  #stats: 8404
  #pgbouncer: 6432
  # pgBackRest's server, on the proxy that holds the repository.
  #backup: 8432
  # pgBackRest's server on the db hosts, with backup.from_replica.
  #backup_replica: 8433
  # With monitoring: host, PostgreSQL and PgBouncer metrics; Prometheus and Alertmanager on monitoring.server.
  #host_metrics: 9100
  #postgresql_metrics: 9187
  #pgbouncer_metrics: 9127
  #prometheus: 9090
  #alertmanager: 9093

postgresql:
  # Memory from which PostgreSQL's settings are computed, such as 8GB; not a limit. null: the smallest db host's.
  #memory: null
  # Connections PostgreSQL accepts, such as 200, 25 or more; null: computed from PgBouncer's pools.
  #max_connections: null
  # Settings that override what kbpg computes, such as {work_mem: 32MB, jit: off}. Settings that Patroni or kbpg
  # manage are rejected, with the reason. To log neither connections nor DDL (docs/security.md), use
  # {log_connections: off, log_disconnections: off, log_statement: none}.
  #parameters: {}
  # Packages and libraries of extensions that are not in kbpg's catalog (docs/extensions.md), such as
  # [{name: hll, package: postgresql-MAJOR-hll}].
  #extension_packages: []
  # Directories on the db hosts to mount into PostgreSQL's container at the same path, such as [/srv/backup]: for
  # archived WAL and backups (docs/backup.md). They must already exist; PostgreSQL runs as uid 999.
  #mounts: []
  # Size of a file on each data disk that can be deleted when the disk is full.
  #disk_reserve: 512MB
  # How long a session of the application role may be idle in a transaction, and how long a statement may run, in
  # seconds or as 10min; 0: no timeout, null: not managed by kbpg.
  #app_idle_in_transaction_timeout: 0
  #app_statement_timeout: null
  # Locale of new databases, such as de_DE.UTF-8 or icu:de (docs/configuration.md). The collation of C.UTF-8 is stable
  # across image updates, so text indexes stay valid.
  #locale: C.UTF-8

haproxy:
  # Connections each HAProxy accepts. The host's open file limit (nofile) must be over twice as high.
  #max_connections: 5000
  # Connections that bypass PgBouncer, through each proxy. null: what PgBouncer's pools leave free; 0: no limit.
  #max_direct_connections: null
  # Memory limit of HAProxy's container, including old workers after a reload: at least 128MB plus 105 kB per
  # connection. Changed without a restart. null: 1GB, or more if max_connections requires it; 0: no limit.
  #memory_limit: null
  # Milliseconds between health checks of a node: normally, and while it is changing state.
  #check_interval: 500
  #check_fast_interval: 250
  # Failed checks before a node is marked down, and successful checks before it is marked up again.
  #check_fall: 2
  #check_rise: 2
  # Replication lag up to which a replica takes new connections on the read-only port.
  #replica_max_lag: 16MB
  # The same limit in seconds; 0: none.
  #replica_max_delay: 25
  # Where reads go when no replica is available:
  #   primary  to the primary. A direct session on ports.replicas can then write, unless it keeps the setting
  #            default_transaction_read_only=on from kbpg uri --read-only. PgBouncer's NAME_ro sets that itself.
  #   none     nowhere: clients wait (PgBouncer) or are refused
  #read_fallback: primary
  # How a replica is chosen for a new connection to ports.replicas (PgBouncer's connections always use all replicas):
  #   source      by client address, so that query cancellation works with every driver
  #   leastconn   the one with the fewest connections
  #   roundrobin  each in turn, however long their connections last
  # With the last two, one client's connections are spread over all replicas, so an encrypted cancel request
  # (Npgsql, asyncpg, libpq 17) may not reach the replica that runs the query.
  balance: source
  # HAProxy closes a connection after this long without traffic in either direction, even while a statement is
  # running. Dead peers are detected within a minute regardless.
  #client_timeout: 24d
  # How long existing connections may stay open after HAProxy is reloaded (for new certificates, options or hosts).
  #drain_timeout: 24d

# Transaction pooling.
pgbouncer:
  # Processes on each proxy. Raise it if PgBouncer saturates a core. The pools are divided among the processes, and a
  # change restarts PgBouncer.
  #processes: 1
  # Client connections each PgBouncer accepts. null: what the proxy's memory allows, at least 2000.
  #max_client_connections: null
  # Memory limit of PgBouncer's container: at least 64MB per process plus 64 kB per connection. Changed without
  # a restart. null: 1GB per process, or more if the connections require it; 0: no limit.
  #memory_limit: null
  # Server connections from each proxy to the application database, and how many more when clients have waited for 2 s.
  # These are for one role; all roles together get their sum, and 10 more with superuser_access.
  #pool_size: 50
  #reserve_pool_size: 10
  # Server connections in the application database's read-only pool (keybuzz_ro), for all roles together.
  #read_pool_size: 20
  # Server connections from each proxy that are divided among the other databases, unless they have a pool_size.
  #shared_connections: 600
  # Prepared statements cached per connection; 0: clients cannot use prepared statements.
  #max_prepared_statements: 200
  # How long a query may wait for a server connection; should be longer than a failover takes. 0: no timeout.
  #query_wait_timeout: 60
  # How long clients are paused at most while open transactions finish before a planned restart; up to a quarter of
  # query_wait_timeout. null: 15, or that quarter if it is less.
  #transaction_wait: null
  # Whether the superuser may connect through PgBouncer; the default is false.
  superuser_access: true
  # When the session state (settings, locks, temporary tables) of a server connection is reset:
  #   strict  after every transaction, at the cost of a round trip
  #   idle    only after it was idle briefly, so another client can see a session's settings, such as a tenant id for
  #           row security. Before PostgreSQL 18, a search_path in the connection string is ignored.
  #isolation: strict
  # Startup parameters that are accepted but ignored. Any other parameter that transaction pooling cannot preserve is
  # rejected.
  #ignored_parameters: [extra_float_digits, geqo, jit]

# Additional databases and roles. PgBouncer serves each database under its name, and read-only as NAME_ro. Each role
# gets a generated password in the credentials file (POSTGRES_ROLE_NAME_PASS). A database or role that is removed here
# is reported, never dropped. An entry may also name cluster.database or cluster.app_user, to add to its
# configuration. See docs/inventory.md for all keys. For example:
#   databases:
#     - {name: shop, owner: shop_owner, schemas: [sales], extensions: [vector, pg_trgm]}
#     - {name: keybuzz, extensions: [postgis, pg_cron]}
#     - {name: billing, publications: [{name: events, tables: [public.invoices]}], slots: [{name: events}]}
#   roles:
#     - {name: kb_app, settings: {hnsw.ef_search: 100}}
#     - {name: debezium, replication: true, grants: [{on: billing.public, access: read}]}
#     - {name: migrator, member_of: [kb_app]}
#     - {name: shop_owner, connection_limit: 40}
#     - {name: readers, login: false, grants: [{on: shop.sales, access: read}, {on: keybuzz, access: connect}]}
#     - {name: reporting, member_of: [readers, pg_monitor], statement_timeout: 5min, idle_in_transaction_timeout: 60}
#     - {name: monitoring, member_of: [pg_monitor], direct_from: [10.0.0.40]}
#     - {name: shop_api, access: {databases: [shop], networks: [10.20.0.0/16], method: cert}}
#databases: []
#roles: []

# Access rules, besides each role's own `access` (docs/access.md).
access:
  # The directory for roles with `access: ldap`, such as
  # {servers: [ldap.example.com], user_dn: "uid={role},ou=people,dc=example,dc=com", ca_file: ldap-ca.crt}
  #ldap: null
  # Custom lines for pg_hba.conf, such as ["hostssl all +staff all ldap"].
  #pg_hba: []

# Encryption of connections (docs/tls.md). `tls: require` is short for mode: require.
tls:
  # off: TLS is not required, passwords use SCRAM, and data is sent unencrypted;
  # require: clients and replication must use TLS.
  #mode: require
  # Directory with certificates from your own CA: ca.crt, and NAME.crt and NAME.key for every host and for kbpg;
  # null: kbpg issues them, in pki/ next to the credentials file.
  #certificates: null

# Backups and WAL archiving, for point-in-time recovery. Without this section there are no backups.
backup:
  # Up to four repositories, one per type. See docs/inventory.md for the keys of each type. For example:
  #   - {type: directory, path: /srv/backup}    # shared by all db hosts
  #   - {type: s3, address: s3.eu-west-1.amazonaws.com, bucket: shop-backups, region: eu-west-1}
  repositories:
    - type: host      # on the disk of this proxy, over TLS
      host: haproxy-02
  # Daily backup schedule, in UTC.
  #at: ["02:00"]
  # Interval between full backups; the backups in between contain only changes.
  #full_every: 7d
  # Retention: how far back point-in-time recovery reaches; at least full_every.
  #keep: 14d
  # Interval between restore tests, which restore the latest backup, verify it and discard the copy; 0: never.
  #restore_test_every: 7d
  # Seconds after which a partly filled WAL segment is archived, which limits the data loss if all db hosts are lost.
  #archive_timeout: 60
  # Percent of the data disk (256 MB at least) that unarchived WAL may not fill. Beyond that it is discarded, which
  # leaves a gap in the recovery window. 0: never discard; PostgreSQL stops when the disk is full.
  #disk_reserve: 5
  # Whether to stream WAL to the proxy with the repository of type host, which limits the data loss to 5 s.
  # That WAL is stored there unencrypted until it is archived (docs/backup.md).
  #stream_wal: false
  # Whether backups read the data from a replica. Those to a repository of type host always read from the primary.
  #from_replica: false
  # Whether to encrypt the repositories with BACKUP_KEY from the credentials file. Keep a copy of that key.
  #encrypt: true

# Metrics of every host and service, and alerts (docs/monitoring.md). Without this section there are only HAProxy's
# and Patroni's built-in metrics.
monitoring:
  # Addresses from which your own Prometheus may scrape them, such as [10.20.0.5]; requires prepare.firewall: managed.
  scrape_from: []
  # A proxy on which kbpg runs Prometheus and Alertmanager; null: none.
  #server: null
  # How long that Prometheus retains metrics.
  #keep: 15d
  # File that defines the alert receivers (e-mail, webhook, Slack and others); null: alerts are only displayed.
  #receivers: null
  # File with a URL that is called every minute while alerts can be delivered, as Healthchecks offers; null: none.
  #heartbeat: null
  # Interval between the health checks of kbpg monitoring watch.
  #check_every: 5m

# A history of statements and wait events for kbpg queries (docs/query-history.md). Removing this section deletes it.
query_history:
  # How long the history is retained.
  keep: 30d
  # Disk space on each db host; at this size, old details are deleted early.
  #max_size: 1GB

# A window for unattended updates of certificates, images and host packages, and for reboots (docs/maintenance.md),
# such as {days: [sun], start: "04:00", time_zone: Europe/Paris, duration: 3h}; null: none.
#maintenance: null

# Send the services' logs to a syslog receiver over TLS (docs/logs.md), such as
# {receiver: logs.example.com, ca: logs-ca.crt}.
#log_shipping: null

# SSH settings for all hosts. A host may override them: ssh: {host: …, port: …, user: …, key: …, jump: …, …}.
# Per host only: ssh: {fingerprint: "SHA256:…"} pins its host key; use a list for several key types (run
# ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub on that host). Any other key is rejected without a prompt.
ssh:
  # root, or a user with unrestricted sudo; null: ~/.ssh/config, else root.
  #user: null
  # null: ~/.ssh/config, else 22.
  #port: null
  # Private key file; an OpenSSH certificate next to it (KEY-cert.pub) is used too. null: ~/.ssh/config and the agent.
  #key: null
  # Jump host, as user@host:port; the user defaults to root. null: ~/.ssh/config, else no jump host.
  #jump: null
  # Fingerprint of the jump host's key, SHA256:…, or a list; any other key is rejected. []: use known_hosts.
  #jump_fingerprint: []
  # File with the host keys; null: ~/.ssh/config, else ~/.ssh/known_hosts.
  #known_hosts: null
  # Seconds each stage of a login may take.
  #connect_timeout: 10
  # Whether to use sudo if the SSH user is not root. If sudo needs a password, kbpg prompts once per run.
  #sudo: true

build:
  # Where images are built: controller (the machine that runs kbpg), first_db, or auto: the controller if its Docker
  # has the hosts' CPU architecture, else the first db host.
  #on: auto
  # PEM file with the CA certificates that builds trust, for machines behind a TLS-inspecting proxy.
  #ca_bundle: null
  # Build arguments, such as {http_proxy: "http://proxy.example:3128"}.
  #args: {}
  # Docker network of the build, such as host; null: Docker's default.
  #network: null
  # Directory of Python wheels to install Patroni from; null: the package index.
  #wheels: null
  # Additional Debian packages for the Patroni image, such as [locales-all]; pin a version with =.
  #packages: []
  # Additional signed apt sources for packages and extensions (docs/extensions.md).
  #apt_sources: []
  # Which of kbpg's patches Patroni gets (docs/patroni.md):
  #   auto   only those that this inventory needs: none with consensus: etcd and failover: fast
  #   true   all of them, which saves about a second in a failover
  #   false  none, which is unsafe with Raft, and needs a ttl of 20 s or more
  #patch_patroni: auto
  # Any text; a change rebuilds the images. `kbpg images update` and `kbpg images rollback` set it.
  #revision: ""
  # Base images; null: derived from the versions (python:3.12-slim-trixie,
  # pgvector/pgvector:0.8.7-pg16-trixie, debian:trixie-slim). NAME:TAG@sha256:DIGEST pins one.
  images:
    #python: null
    #pgvector: null
    #debian: null

prepare:
  # Whether to install Docker where it is missing (Debian, Ubuntu).
  #install_docker: true
  # managed: kbpg sets kernel parameters; report: it neither sets nor checks them.
  #sysctls: managed
  # managed: kbpg sets up time synchronization; report: it only checks the clock.
  #clock: managed
  # managed: containers keep running while Docker restarts (adds live-restore to the hosts' daemon.json);
  # off: daemon.json is left unchanged.
  #live_restore: managed
  # managed: nftables rules close kbpg's internal ports to other machines, and leave SSH and the proxies' client ports
  # open (docs/firewall.md); off: no rules.
  #firewall: managed
  # With managed, the networks that may connect to the proxies, such as [10.20.0.0/16, 10.30.0.7]; null: everyone.
  #allowed_clients: null
  # Disk space that must be free under base_dir.
  #minimum_disk: 5GB
  # Seconds by which the hosts' clocks may differ; recovery targets and logs depend on them.
  #max_clock_skew: 0.5

# Commands with which kbpg drill powers a host off and on. Each is a list of arguments, run on the controller; {host}
# and {address} are replaced. Without them, drills that power hosts off cannot run.
drills:
  #power_off: null
  #power_on: null

# A standby cluster at a second site, or this cluster's source (docs/sites.md):
#   site:
#     name: frankfurt
#     peer: ../helsinki/inventory.yaml
#     max_lag: 60
#site: null

# The hosts that run PostgreSQL: three or a larger odd number, or one without failover. The first is the initial primary.
# The address is the one at which the other hosts reach it: an IPv4 address, not a name.
# Further hosts can be read replicas or delayed replicas, and every host can name its zone (docs/replicas.md).
db:
  - name: db-master-01
    address: 10.0.0.120
  - name: db-slave-01
    address: 10.0.0.121
  - name: db-slave-02
    address: 10.0.0.122

# The hosts that run HAProxy and PgBouncer: two for high availability. A db host may be listed here too, with the same
# name and address; ports.postgresql must then differ from ports.primary and ports.replicas (docs/layouts.md).
proxies:
  - name: haproxy-01
    address: 10.0.0.11
  - name: haproxy-02
    address: 10.0.0.12
