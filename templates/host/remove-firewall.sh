#!/bin/sh
# Removes kbpg's nftables table and its systemd unit.
# Runs whatever the inventory says now: rules from an earlier `managed` would block the ports for the host's next use.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
unit=$1 name=$2 guard=$3
if [ -e "$unit" ]; then
  [ ! -d /run/systemd/system ] || systemctl disable --now "$name" 2>/dev/null
  rm -f "$unit" || exit 1
  [ ! -d /run/systemd/system ] || systemctl daemon-reload
  echo unit
fi
rm -f "$guard".*
command -v nft >/dev/null || exit 0
if nft list tables inet 2>/dev/null | grep -qx 'table inet kbpg'; then
  nft delete table inet kbpg || exit 1
  echo table
fi
