#!/bin/sh
# Prints "intact" unless Patroni has removed a restored copy, or has begun to make it a replica: copy-intact.sh DIRECTORY
[ -e "$1/global/pg_control" ] || exit 0
for trace in global/kbpg-rewinding backup_label standby.signal; do
  [ ! -e "$1/$trace" ] || exit 0
done
# The node of an older kbpg does not mark a rewind. This is among the first files that pg_rewind overwrites
[ -z "$(find "$1/base/1/pg_filenode.map" -newer "$1/archive.hold" 2>/dev/null)" ] || exit 0
echo intact
