#!/bin/sh
# Prints "yes" if PostgreSQL has started and is running on the very directory that the host has at the path $1.
# It does not if its container still has a volume that the host has unmounted, or one that another volume hides.
pgdata=$1
exec 2>/dev/null
grep -qE '^(ready|standby)' "$pgdata/postmaster.pid" || exit 0
grep -lx postgres /proc/[0-9]*/comm | while read -r comm; do
  cwd=${comm%/comm}/cwd
  # shellcheck disable=SC3013 # every supported shell has -ef
  [ "$cwd" -ef "$pgdata" ] && [ "$cwd/pg_wal" -ef "$pgdata/pg_wal" ] && echo yes && break
done
exit 0
