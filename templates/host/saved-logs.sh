#!/bin/sh
# shellcheck disable=SC2012,SC2154 # the caller sets the variables; file names contain no spaces
# Functions that read the logs of retired containers.
# List the retired containers since $from, newest first. One that is being saved right now appears in both places.
formers() {
  {
    docker ps --all --filter "name=kbpg-former-$name-" --format '{{.Names}}' | sed 's/^kbpg-former-//'
    ls "$directory" | sed -n "s/^\($name-.*\)\.gz\$/\1/p"
  } 2>/dev/null | LC_ALL=C sort -ru | LC_ALL=C awk -v from="$name-$(echo "$from" | tr -d :-)" '$0 > from'
}
# Print one log from $from on. Each line starts with a timestamp, which Docker repeats wherever it split a long line.
# Those repetitions are removed, because a split password could not be masked.
log_of() {
  if [ -e "$directory/$1.gz" ]; then gzip -dc "$directory/$1.gz"
  else docker logs --timestamps "kbpg-former-$1" 2>&1 || gzip -dc "$directory/$1.gz"; fi 2>/dev/null |
    LC_ALL=C awk -v from="$from" '
      { time = substr($0, 1, 31) }
      time < from || time !~ /^[0-9-]+T[0-9:.]+Z $/ { next }
      { line = substr($0, 32); if (length(line) > 16384) gsub(time, "", line); print line }'
}
# Print the last $lines lines of all their logs, or everything if $lines is empty
former_lines() {
  chosen='' found=0
  for former in $(formers); do
    chosen="$former $chosen"
    [ "$lines" ] || continue
    found=$((found + $(log_of "$former" | wc -l)))
    [ "$found" -lt "$lines" ] || break
  done
  for former in $chosen; do log_of "$former"; done | if [ "$lines" ]; then tail -n "$lines"; else cat; fi
}
