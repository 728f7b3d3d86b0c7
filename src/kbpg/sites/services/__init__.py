"""What the nodes report about their site."""
