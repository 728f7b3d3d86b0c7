#!/bin/sh
# Loads nftables rules from standard input, and removes them again unless kbpg confirms them in time.
# The rules are checked first, so that nothing changes if nft rejects them. The guard starts before they are loaded.
# An earlier guard is cancelled, since its rules are being replaced.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

guard=$1 token=$2 seconds=$3
rules=$(cat)
printf '%s\n' "$rules" | nft -c -f - || exit 1
rm -f "$guard".*
: >"$guard.$token" || exit 1
setsid sh -c '
  sleep "$1"
  rm "$0" 2>/dev/null || exit 0
  nft delete table inet kbpg
' "$guard.$token" "$seconds" >/dev/null 2>&1 </dev/null &
echo $! >"$guard.$token"
printf '%s\n' "$rules" | nft -f - && exit
rm -f "$guard.$token"
exit 1
