#!/bin/sh
# shellcheck disable=SC3012 # segment names are hexadecimal; dash supports \<
# Prints pg_controldata, the timeline history, and where the WAL ends. Runs in Patroni's image.
# This finds the end of the WAL, not the checkpoint in pg_control: WAL that a replica has acknowledged is on its disk
# and may be far beyond its last restartpoint. Only the newest timeline's segments count. The segment that contains
# the timeline switch repeats the earlier records, so reading can start there.
set -u
control=$(pg_controldata /data/pgdata 2>&1) || { echo "$control" >&2; exit 3; }
case $control in *"CRC checksum"*) echo "pg_control has a wrong checksum" >&2; exit 3 ;; esac
printf '%s\n' "$control"
redo=$(printf '%s\n' "$control" | sed -n 's/.*REDO WAL file: *//p' | cut -c9-)
cd /data/pgdata/pg_wal && files=$(ls) || exit 3
# A preallocated segment is filled with zeros: it has no WAL, and pg_waldump cannot start in it
written=$(echo "$files" | grep -E '^[0-9A-F]{24}$' | sort | while read -r segment; do
  cmp -s -n 8 "$segment" /dev/zero || echo "$segment"
done)
timeline=$(echo "$written" | tail -n 1 | cut -c1-8)
first='' last=''
for segment in $(echo "$written" | grep "^${timeline:-none}"); do
  last=$segment
  [ -z "$first" ] && ! [ "$(echo "$segment" | cut -c9-)" \< "$redo" ] && first=$segment
done
# Only a restored backup that has never started lacks this WAL. Otherwise later commits may have been in it
if [ -z "$first" ] && [ ! -e /data/pgdata/backup_label ]; then
  echo "the WAL since the last checkpoint is missing" >&2
  exit 3
fi
[ -f "$timeline.history" ] && awk -v timeline="$timeline" '{ print "kbpg-history", timeline, $0 }' "$timeline.history"
echo "kbpg-segments ${first:-none} ${last:-none}"
[ -n "$first" ] && pg_waldump --quiet --path . "$first" "$last" 2>&1
exit 0
