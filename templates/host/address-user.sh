#!/bin/sh
# Prints "ours" if the cluster already has an address, or else the MAC address of the machine that answers for it.
# Arguments: the address, this proxy's own address (empty on a db host), the files in which kbpg configures it.
# The kernel sends the ARP requests: that needs no package, and also finds a machine whose firewall drops everything.
set -eu
PATH=$PATH:/usr/sbin:/sbin
address=$1 own=$2
shift 2
if grep -qsF " $address/32" "$@"; then
  echo ours
  exit
fi
[ -n "$own" ] || exit 0
assigned=$(ip -o -4 addr show to "$address")
if [ -n "$assigned" ]; then
  echo ours
  exit
fi
interface=$(ip -o -4 addr show to "$own" | awk '{ print $2; exit }')
[ -n "$interface" ] || exit 0 # the preflight check reports that
ip neigh flush to "$address" dev "$interface"
ip neigh replace "$address" dev "$interface" use nud none
sleep 1.2 # two requests
ip neigh show to "$address" dev "$interface" | awk '$2 == "lladdr" { print $3 }'
