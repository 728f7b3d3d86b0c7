#!/bin/sh
# Replaces a file atomically with standard input. Arguments: PATH SIZE OWNER MODE.
# The size is checked because a lost connection looks like the end of the input.
# Syncing the directory makes the rename durable. engine/transport/durability.py explains the two ways to sync.
set -eu
umask 077
t=$(mktemp "$1.XXXXXXXX")
trap 'rm -f "$t"' EXIT
trap 'exit 1' HUP INT PIPE TERM
cat >"$t"
if [ "$(stat -c %s "$t")" != "$2" ]; then echo "file content was truncated in transfer" >&2; exit 1; fi
chown "$3" "$t"
chmod "$4" "$t"
dd if=/dev/null of="$t" conv=notrunc,fsync status=none
mv -fT "$t" "$1"
sync -d "${1%/*}/"
