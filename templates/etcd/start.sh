#!/bin/sh
# Starts etcd with the given options. Each flag file counts once, so a member that loses its data cannot create a
# second cluster by restarting.
set -eu
cd /var/lib/etcd
state=existing
if rm new-cluster 2> /dev/null; then
    state=new
fi
if rm force-new-cluster 2> /dev/null; then
    set -- "$@" --force-new-cluster
fi
exec etcd --data-dir=/var/lib/etcd/data --initial-cluster="$(cat peers)" --initial-cluster-state="$state" "$@"
