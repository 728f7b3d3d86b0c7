#!/bin/sh
# Runs in a one-off container: execute the SQL on standard input in an empty, temporary cluster, and print the rows.
set -eu
export PGDATA=/tmp/data PGHOST=/tmp PGUSER=postgres
initdb --no-sync --auth=trust --username=postgres --encoding=UTF8 --locale=C.UTF-8 >/dev/null </dev/null
pg_ctl --wait --silent --log=/tmp/log -o '-c listen_addresses= -c shared_buffers=1MB -c fsync=off -k /tmp' start \
  </dev/null || { cat /tmp/log >&2; exit 1; }
exec psql -XAtq -v ON_ERROR_STOP=1 -f -
