#!/bin/bash
# shellcheck shell=bash
# Written by kbpg. Runs keepalived, and tells it whether this proxy can serve clients: supervise.sh VIRTUAL_IP
#
# During a failover no proxy has a primary, and moving the address would only disconnect the waiting clients. The
# proxies do not notice at the same moment, so the one with the address reports a missing primary late, and the others
# report its return late.
#
# A proxy without a primary may have been removed from the cluster. The others then send it no VRRP advertisements, so
# it has the address only while no other machine answers for it.
set -u
address=$1
run=/run/keepalived
patience=12 # checks, about three seconds

declare -A reported
report() {
    [ "${reported[$1]:-}" = "$2" ] && return
    reported[$1]=$2
    echo "$2" > "$run/$1"
}

# HAProxy's status (haproxy.cfg): 200 ready, 502 no db host is reachable, 503 PgBouncer is down, 504 no primary
readiness() {
    local reply
    reply=$(socat -T 1 -t 1 - ABSTRACT-CONNECT:kbpg-readiness,unix-tightsocklen=0,shut-none 2> /dev/null <<< $'GET / HTTP/1.0\r\n\r')
    status=${reply:9:3}
}

# Print the MAC address of another machine that has the address. Duplicate address detection changes no ARP cache.
other_holder() {
    local interface
    [[ $(< /etc/kbpg/keepalived.conf) =~ \ interface\ ([^[:space:]]+) ]] && interface=${BASH_REMATCH[1]}
    [[ $(timeout 0.25 arping -D -c 1 -I "$interface" "$address") =~ \[([[:xdigit:]:]+)\] ]] &&
        ! grep -qsix "${BASH_REMATCH[1]}" /sys/class/net/*/address && echo "${BASH_REMATCH[1],,}"
}

if [ "${2:-}" = other-holder ]; then # for kbpg's health checks
    other_holder
    exit 0
fi

mkdir -p "$run"
report down 1
report no-route 1
keepalived --use-file /etc/kbpg/keepalived.conf --dont-fork --log-console --no-syslog --vrrp &
keepalived=$!
trap 'kill -HUP "$keepalived"' HUP
trap 'kill -TERM "$keepalived"; wait "$keepalived"; exit 0' TERM INT

previous='' same=0 unanswered=0
while kill -0 "$keepalived" 2> /dev/null; do
    readiness
    if [ "$status" = "$previous" ]; then same=$((same + 1)); else previous=$status same=0; fi
    [[ $(< /proc/net/fib_trie) == *"-- $address"$'\n'* ]] && holds=1 || holds=0
    sleep 0.25 &
    case $status in
        200)
            unanswered=$patience
            report down 0
            ((holds || same >= patience)) && report no-route 0
            ;;
        502 | 504)
            ((status == 502 || !holds || same >= patience)) && report no-route 1
            if other_holder > /dev/null; then unanswered=0; else unanswered=$((unanswered + 1)); fi
            report down $((unanswered < patience))
            ;;
        503) report down 1 ;;
        *) ((same >= 1)) && report down 1 ;; # one request may fail while HAProxy reloads
    esac
    wait $!
done
echo "keepalived has exited" >&2
exit 1
