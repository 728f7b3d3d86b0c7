cluster: {name: kb}
pgbouncer: {processes: 4, pool_size: 7, read_pool_size: 3, shared_connections: 20}
monitoring: {}
ports: {pgbouncer_metrics: 9098}
databases: [{name: one}, {name: two}, {name: small, pool_size: 4}]
roles: [{name: limited, login: true, connection_limit: 3}]
db:
  - {name: db-1, address: 10.0.0.120}
  - {name: db-2, address: 10.0.0.121}
  - {name: db-3, address: 10.0.0.122}
proxies:
  - {name: px-1, address: 10.0.0.11}
