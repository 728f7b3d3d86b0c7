cluster: {name: kb}
monitoring:
  scrape_from: [10.20.0.5]
  server: db-1
ports: {host_metrics: 8008, postgresql_metrics: 5432, pgbouncer_metrics: 9100, prometheus: 9187}
roles:
  - {name: kbpg_metrics, member_of: [pg_monitor]}
db:
  - {name: db-1, address: 10.0.0.120}
  - {name: db-2, address: 10.0.0.121}
  - {name: db-3, address: 10.0.0.122}
proxies:
  - {name: px-1, address: 10.0.0.11}
prepare: {firewall: off}
