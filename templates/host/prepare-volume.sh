#!/bin/sh
# Creates the directory for a copy of the data, with its journal, and makes Docker wait for the volume at boot.
# The unit's RequiresMountsFor follows no link. After= only orders, so it is harmless once the volume is gone.
set -e
volume=$1 target=$2 journal=$3 drop_ins=$4
mountpoint "$volume" >&2
install -d -m 0700 "$target"
touch "$target/$journal"
sync -d "$target" "$volume"
[ -d /run/systemd/system ] || exit 0
mount=$(systemd-escape --path --suffix=mount "$volume")
mkdir -p "$drop_ins"
printf '[Unit]\nAfter=%s\n' "$mount" >"$drop_ins/$mount.conf"
sync -d "$drop_ins/$mount.conf" "$drop_ins" "$drop_ins/.."
systemctl daemon-reload
