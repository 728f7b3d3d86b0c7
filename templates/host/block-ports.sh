#!/bin/sh
# Drops one user's outgoing traffic to the given ports, for a limited time.
# Without ip6tables or IPv6 in the kernel, there is no IPv6 traffic to block
set -e
chain=$1 longest=$2 user=$3; shift 3
for program in iptables ip6tables; do
  if ! "$program" -w -N "$chain"; then [ "$program" = ip6tables ] && continue; exit 1; fi
  for port; do "$program" -w -A "$chain" -p tcp --dport "$port" -m owner --uid-owner "$user" -j DROP; done
  setsid sh -c '
    sleep "$2"
    "$0" -w -D OUTPUT -j "$1" 2>/dev/null
    "$0" -w -F "$1" 2>/dev/null && "$0" -w -X "$1"
  ' "$program" "$chain" "$longest" >/dev/null 2>&1 </dev/null &
  "$program" -w -I OUTPUT -j "$chain"
done
