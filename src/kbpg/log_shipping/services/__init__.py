"""The files and the status of the log shipper."""
