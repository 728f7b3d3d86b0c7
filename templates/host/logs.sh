#!/bin/sh
# shellcheck disable=SC2012 # file names contain no spaces
# Prints the log of a container with timestamps, after the logs of the containers that it has replaced.
# Those are left out if the directory is empty. The remaining arguments are options for docker_logs (docker-logs.sh).
directory=$1 name=$2 since=$3 until=$4; shift 4
export LC_ALL=C

# The replaced containers, oldest first. One that is being saved right now appears in both places.
formers() {
  {
    docker ps --all --filter "name=kbpg-former-$name-" --format '{{.Names}}' | sed 's/^kbpg-former-//'
    ls "$directory" | sed -n 's/\.gz$//p'
  } 2>/dev/null | grep -E "^$name-[0-9]{8}T" | sort -u | awk -v since="$name-$(echo "$since" | tr -d :-)" '$0 > since'
}
former_log() {
  if [ -e "$directory/$1.gz" ]; then gzip -dc "$directory/$1.gz"
  else (docker_logs --timestamps "kbpg-former-$1") 2>&1 || gzip -dc "$directory/$1.gz"; fi 2>/dev/null |
    awk -v since="$since" -v until="$until" '!/^[0-9]/ { next } until && $1 > until { exit } $1 >= since'
}
start_time() { docker container inspect --format '{{.State.StartedAt}}' "$name" 2>/dev/null; }

print_logs() {
  started=$(start_time)
  echo # Docker responds
  if [ "$directory" ]; then
    for former in $(formers); do former_log "$former"; done
  elif [ -z "$started" ]; then
    return 0 # the caller asks for the saved logs next, and gets Docker's error after them
  fi
  docker_logs "$@" "$name" & docker=$!
  trap 'kill "$docker" 2>/dev/null; exit' TERM
  wait "$docker"; status=$?
  trap - TERM
  [ "$1" = --follow ] || return "$status"
  # The caller repeats the request, which is pointless until the container runs again
  while sleep 1; do
    restarted=$(start_time) && [ "$restarted" != "$started" ] && return 0
    [ "$(docker container inspect --format '{{.State.Running}}' "$name" 2>/dev/null)" = true ] && return "$status"
  done
}

# A container that logs nothing would not reveal that the reader is gone, so exit when standard input is closed
exec 3<&0
print_logs "$@" 2>&1 & reads=$!
(cat <&3 >/dev/null; kill "$reads") >/dev/null 2>&1 & waits=$!
exec 3<&-
wait "$reads"; status=$?
kill "$waits" 2>/dev/null
exit "$status"
