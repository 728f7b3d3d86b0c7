"""Query history: statement statistics and sampled wait events, recorded on the db hosts."""
