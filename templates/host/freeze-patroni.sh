#!/bin/sh
# In Patroni's container: freeze Patroni, but not PostgreSQL, for this many seconds.
trap '' HUP PIPE
signal() {
  for process in /proc/[0-9]*; do
    { read -r name <"$process/comm"; } 2>/dev/null && [ "$name" = patroni ] && kill "-$1" "${process#/proc/}"
  done
}
signal STOP
sleep "$1"
signal CONT
exit 0
