#!/bin/sh
# shellcheck disable=SC2045,SC2046 # container and file names contain no spaces
# Compresses the logs of retired containers, then removes the containers.
# Runs one at a time per host, at the lowest CPU priority. ulimit counts 512-byte blocks. The log is lost if Docker's
# logging driver cannot be read or the disk is full. Anonymous volumes are removed too, except those of a container
# that kbpg did not start, which may hold data. docker_logs is from docker-logs.sh.
directory=$1 limit=$2 room=$3 lines=$4
umask 077
mkdir -p "$directory" && cd "$directory" && exec 9<. && flock 9 && rm -f ./*.part && there=yes
ulimit -f $((limit / 512 + 1))
free() { set -- $(stat -f -c '%a %S' .) && [ $(($1 * $2)) -gt "$room" ]; }
pack() {
  status=$({ { (docker_logs --timestamps --tail "$lines" "$1") 2>&1; echo $? >&3; } | gzip >"$2.part"; } 3>&1) &&
    [ "$status" = 0 ] && mv "$2.part" "$2"
}
volumes='{{if index .Config.Labels "kbpg.spec"}}--volumes{{end}}'
for former in $(docker ps --all --filter name=kbpg-former- --format '{{.Names}}'); do
  [ "$there" ] && free && pack "$former" "${former#kbpg-former-}.gz"
  docker rm $(docker inspect --format "$volumes" "$former") "$former"
done
[ "$there" ] || exit
rm -f ./*.part
sum=0
for file in $(ls -t); do
  sum=$((sum + $(stat -c %s "$file")))
  [ "$sum" -le "$limit" ] || rm -f "$file"
done
