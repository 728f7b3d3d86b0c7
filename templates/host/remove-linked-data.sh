#!/bin/sh
# Removes the data behind symbolic links, including what kbpg move-data has kept. The disk may hold unrelated files.
set -e
data=$1 drop_ins=$2
for link in "$data" "$data".old-*; do
  [ -L "$link" ] && [ -d "$link" ] || continue
  find "$link/" -xdev -mindepth 1 -maxdepth 1 \( -name 'pgdata*' -o -name 'copy-restored*' -o -name 'copy-proof*' \
    -o -name .archive -o -name .rewind-wal -o -name .reserve -o -name .verified \) -exec rm -rf {} +
done
rm -f "$drop_ins"/*.mount.conf
