#!/bin/sh
# In Patroni's container: stop some of PostgreSQL's processes for at most $2 seconds, or resume them.
titled() { grep -sl "^postgres: [^ ]*: $1" /proc/[0-9]*/cmdline | cut -d / -f 3; }
case $1 in
  primary) pids="$(head -n 1 "$PGDATA/postmaster.pid") $(titled walsender)" ;;
  replay) pids=$(titled startup) ;;
  checkpointer) pids=$(titled checkpointer) ;;
  *)
    # A drill's failover must not count towards the limit that prevents flapping
    rm -f /run/postgresql/fencings
    grep -slx postgres /proc/[0-9]*/comm | cut -d / -f 3 | while read -r pid; do kill -CONT "$pid"; done
    exit 0
    ;;
esac
# shellcheck disable=SC2086
kill -STOP $pids || exit 1
setsid sh -c 'sleep "$1"; kill -CONT $2' kbpg-drill "$2" "$pids" >/dev/null 2>&1 </dev/null &
