"""The log shipper, which runs in a container on every host."""
