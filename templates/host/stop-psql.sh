#!/bin/sh
# In the Patroni container: stops the psql with this application name, and its statement.
# Prints the query's result, "unknown" if it found no session, or "exited" if there is no such psql.
# SIGINT alone would not do: psql goes on with the rest of the line, and with the next -c.
trap '' HUP PIPE
name=$1 query=$2 tenths_to_start=$3
find_psql() {
  grep -lszxF "PGAPPNAME=$name" /proc/[0-9]*/environ | cut -d / -f 3 | while read -r pid; do
    grep -qsx psql "/proc/$pid/comm" && echo "$pid"
  done
}
signal_psql() {
  for pid in $(find_psql); do
    kill -s "$1" "$pid" 2>/dev/null
  done
}
for _ in $(seq "$tenths_to_start"); do
  [ -z "$(find_psql)" ] || break
  sleep 0.1
done
if [ -z "$(find_psql)" ]; then
  echo exited
  exit
fi
signal_psql STOP
result=$(timeout 10 psql -XAt -d postgres -c "$query")
# The session has changed its name, waits in PgBouncer or is on another node, so only psql can cancel the statement
if [ -z "$result" ]; then
  for _ in $(seq 10); do
    signal_psql INT
    signal_psql CONT
    sleep 0.1
  done
fi
signal_psql KILL
echo "${result:-unknown}"
