"""Turn the containers' log lines into entries. `kbpg logs` and the log shipper on the hosts share this package."""
