#!/bin/sh
# Removes the chains that block-packets.sh and block-ports.sh added.
for program in iptables ip6tables; do
  "$program" -w -S 2>/dev/null | awk -v prefix="$1" '$1 == "-N" && index($2, prefix) == 1 { print $2 }' |
  while read -r chain; do
    for hook in INPUT OUTPUT; do
      while "$program" -w -D $hook -j "$chain" 2>/dev/null; do :; done
    done
    "$program" -w -F "$chain" && "$program" -w -X "$chain" || exit 1
  done || exit 1
done
