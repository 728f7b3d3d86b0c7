#!/bin/sh
# Starts etcd with the given options. Without data it needs a flag file from kbpg, and each flag counts once. So a
# member that loses its data neither creates a second cluster nor returns under its old ID without its log.
set -eu
cd /var/lib/etcd
state=existing
if rm new-cluster 2> /dev/null; then
    state=new
    # The cluster ID derives from the token. A running Patroni rejects an etcd with a known ID and a lower term.
    set -- "$@" --initial-cluster-token="$(cat /proc/sys/kernel/random/uuid)"
elif ! rm join-cluster 2> /dev/null && ! [ -d data/member/wal ]; then
    echo "this member has lost its data: run kbpg apply-all" >&2
    trap exit TERM
    sleep infinity &
    wait
    exit 1
fi
exec etcd --data-dir=/var/lib/etcd/data --initial-cluster="$(cat peers)" --initial-cluster-state="$state" "$@"
