"""pgBackRest's files, and the backup agent's commands and state as seen from the controller."""
