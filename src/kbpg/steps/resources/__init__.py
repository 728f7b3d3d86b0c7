"""What the steps place on hosts. Each resource can compare and fix itself."""
