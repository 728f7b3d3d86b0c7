cluster: {name: keybuzz}
backup:
  repositories:
    - {type: S4, bucket: backups}
    - {path: /srv/backup}
    - nas
  at: []
  keep: 14 days of it
db:
  - {name: db-master-01, address: 10.0.0.120}
  - {name: db-slave-01, address: 10.0.0.121}
  - {name: db-slave-02, address: 10.0.0.122}
proxies:
  - {name: haproxy-01, address: 10.0.0.11}
  - {name: haproxy-02, address: 10.0.0.12}
