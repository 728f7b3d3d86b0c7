#!/bin/sh
# On a proxy: once kbpg sends a line, route to the cluster of another major version, now and after a restart.
# Arguments: HAProxy's map file, its new content, the commands for HAProxy's socket. The container is entered in
# advance, because clients are waiting by then.
trap '' HUP PIPE
{
  read -r _ || exit 0
  echo "$3"
  echo "$2" >"$1.new" && chown --reference="$1" "$1.new" && chmod --reference="$1" "$1.new" &&
    dd if=/dev/null of="$1.new" conv=notrunc,fsync status=none && mv "$1.new" "$1" && sync -d "${1%/*}"
} | docker exec --interactive haproxy sh -c '
  echo kbpg-routes:armed
  read -r commands && echo "$commands" | socat -t 2 - /run/haproxy/admin.sock && echo kbpg-routes:switched'
