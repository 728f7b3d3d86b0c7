#!/bin/sh
# In the container of a paused Patroni: stop the primary, and move its data to a timeline after all those that have a
# history file. Arguments: the names and contents of further history files.
set -eu
trap '' HUP PIPE
cd /var/lib/postgresql/data/pgdata
if pg_ctl --pgdata . status; then
  pg_ctl --pgdata . --mode fast --timeout 600 stop
fi
while [ $# -gt 0 ]; do
  [ -e "pg_wal/$1" ] || printf %s "$2" >"pg_wal/$1"
  sync "pg_wal/$1" pg_wal
  shift 2
done
trap 'rm -f recovery.signal' EXIT
rm -f standby.signal
touch recovery.signal
# From PostgreSQL 17 on, a single-user backend cannot recover with hot_standby
postgres --single -D "$PWD" -c hot_standby=off -c restore_command=false -c recovery_target_timeline=current \
  template1 </dev/null
