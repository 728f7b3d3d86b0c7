#!/bin/sh
# Prints the target of the link $1 if it is missing, unless PostgreSQL is still running in the container $2: a volume
# then hides the live data (hidden-data.sh). $3 is the test for that.
link=$1 container=$2 is_running=$3
[ -L "$link" ] && [ ! -e "$link" ] || exit 0
timeout 10 docker exec "$container" sh -c "$is_running"
case $? in
  0) ;;
  124) echo "Docker is not responding" >&2; exit 1 ;;
  *) realpath -m -- "$link" ;;
esac
