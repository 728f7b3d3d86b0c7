"""Step 09, which installs the collectors."""
