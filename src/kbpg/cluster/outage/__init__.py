"""Why there is no primary, and the way out. `diagnose`, `plan` and the recovery commands all use this."""
