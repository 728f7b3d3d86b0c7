#!/bin/sh
# Drops all traffic with the given peers except SSH, for a limited time.
set -e
chain=$1 longest=$2; shift 2
iptables -w -N "$chain"
for port in $(sshd -T 2>/dev/null | awk '$1 == "port" { print $2 }' || true) 22; do
  iptables -w -A "$chain" -p tcp --dport "$port" -j RETURN
  iptables -w -A "$chain" -p tcp --sport "$port" -j RETURN
done
for peer; do
  iptables -w -A "$chain" -s "$peer" -j DROP
  iptables -w -A "$chain" -d "$peer" -j DROP
done
setsid sh -c '
  sleep "$1"
  for hook in INPUT OUTPUT; do iptables -w -D $hook -j "$0" 2>/dev/null; done
  iptables -w -F "$0" 2>/dev/null && iptables -w -X "$0"
' "$chain" "$longest" >/dev/null 2>&1 </dev/null &
iptables -w -I OUTPUT -j "$chain"
iptables -w -I INPUT -j "$chain"
