"""What a second site adds to the installation."""
