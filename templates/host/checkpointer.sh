#!/bin/sh
# Prints the checkpointer's counters, and "awaited" if a shutdown or a CHECKPOINT command waits for it.
# Runs in Patroni's container. $1 matches the checkpointer's process title.
title=$(grep -alszE "$1" /proc/[0-9]*/cmdline | head -n 1)
[ -n "$title" ] || exit 0
cat "${title%/*}/io" "${title%/*}/status"
if grep -aqszE '^postgres: .* CHECKPOINT *$' /proc/[0-9]*/cmdline || grep -qs '^stopping' "$PGDATA/postmaster.pid"; then
  echo awaited
fi
