cluster: {name: keybuzz}
timers: {stall_timeout: 3}
haproxy: {replica_max_delay: 2s}
db:
  - {name: db-master-01, address: 10.0.0.120}
  - {name: db-slave-01, address: 10.0.0.121}
  - {name: db-slave-02, address: 10.0.0.122}
proxies:
  - {name: haproxy-01, address: 10.0.0.11}
  - {name: haproxy-02, address: 10.0.0.12}
