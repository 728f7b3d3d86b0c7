#!/bin/sh
# shellcheck disable=SC2012,SC2016 # the logs' names contain no spaces; the inner shell expands its arguments
# Prints the relation path and block number of pages that PostgreSQL has logged as invalid, the latest first.
# It reads the container's log and those of its last two predecessors. Relations that are gone are left out.
log=$1 saved=$2 pgdata=$3
export LC_ALL=C
message='invalid page in block '
{
  cd "$saved" && ls -r patroni-*.gz | head -n 2 |
    timeout 1 sh -c 'xargs -r gzip -dc | grep -aF --line-buffered "$0"' "$message"
  ls -r "$log" "$log".[0-9] | timeout 2 xargs -r -d '\n' grep -ahF --line-buffered "$message"
} 2>/dev/null |
  grep -aoE 'block [0-9]{1,10} of relation [\\"]*(global|base/[0-9]+|pg_tblspc/[0-9]+/PG_[0-9_]+/[0-9]+)/[0-9]+' |
  tr -d '\\"' | tac | awk '!seen[$5, $2]++ && ++pages[$5] <= 4 { print $5, $2 }' | head -n 1000 |
  while read -r path block; do
    [ ! -s "$pgdata/$path" ] || echo "$path $block"
  done | head -n 32
