#!/bin/sh
# shellcheck disable=SC2034,SC2086 # the variables are read by saved-logs.sh; $follow is one option or none
# Prints a container's log. Follows saved-logs.sh, whose functions it calls.
# Lines from former containers come first, as many as the current one lacks. A container that logs nothing for hours
# would not reveal that the reader is gone, so the script exits when standard input is closed.
directory=$1 name=$2 since=$3 lines=$4 follow=$5 from=; shift 5
exec 3<&0
(
  if [ "$since" ]; then
    from=$(date -d "$since" +@%s.%N) && from=$(date -u -d "$from" +%Y-%m-%dT%H:%M:%S.%N) || lines=0
  fi
  [ "${lines:-0}" -eq 0 ] || lines=$((lines - $(docker logs "$@" 2>&1 | wc -l)))
  [ "${lines:-1}" -le 0 ] || former_lines
  exec docker logs $follow "$@"
) 2>&1 & reads=$!
(cat <&3 >/dev/null; kill "$reads") 2>/dev/null & waits=$!
exec 3<&-
wait "$reads"; status=$?
kill "$waits" 2>/dev/null
exit "$status"
