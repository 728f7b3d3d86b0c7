#!/bin/sh
# Undoes mount-small-disk.sh.
set -e
data=$1 patroni=$2 stop=$3
mountpoint -q "$data" || { rmdir "$data.drill" 2>/dev/null || true; exit 0; }
docker stop --time "$stop" "$patroni" >/dev/null
umount "$data"
umount "$data.drill"
rmdir "$data.drill"
docker start "$patroni" >/dev/null
