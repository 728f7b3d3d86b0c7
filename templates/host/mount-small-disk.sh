#!/bin/sh
# Moves the data directory to a small tmpfs for a drill.
set -e
data=$1 room=$2 patroni=$3 stop=$4
docker stop --time "$stop" "$patroni" >/dev/null
rm -f "$data/.reserve"
mkdir -p "$data.drill"
size=$(($(du -sm "$data/" | cut -f1) + room))
mount -t tmpfs -o size="${size}m",mode=0700 tmpfs "$data.drill"
cp -a "$data/." "$data.drill/"
chown --reference="$data" "$data.drill"
chmod --reference="$data" "$data.drill"
mount --bind "$data.drill" "$data"
docker start "$patroni" >/dev/null
