#!/bin/sh
# Drops the packets that one of the given iptables matches selects, except SSH, for a limited time.
set -e
chain=$1 longest=$2; shift 2
iptables -w -N "$chain"
for port in $(sshd -T 2>/dev/null | awk '$1 == "port" { print $2 }' || true) 22; do
  iptables -w -A "$chain" -p tcp --dport "$port" -j RETURN
  iptables -w -A "$chain" -p tcp --sport "$port" -j RETURN
done
for match; do
  # shellcheck disable=SC2086
  iptables -w -A "$chain" $match -j DROP
done
setsid sh -c '
  sleep "$1"
  for hook in INPUT OUTPUT; do iptables -w -D $hook -j "$0" 2>/dev/null; done
  iptables -w -F "$0" 2>/dev/null && iptables -w -X "$0"
' "$chain" "$longest" >/dev/null 2>&1 </dev/null &
iptables -w -I OUTPUT -j "$chain"
iptables -w -I INPUT -j "$chain"
