cluster: {name: kb}
db: [{name: db-1, address: 192.0.2.1}]
proxies: [{name: px-1, address: 192.0.2.11}]
maintenance: {days: [sun], start: "04:00", duration: 40m}
