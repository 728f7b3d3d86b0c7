#!/bin/sh
# Written by kbpg. Uploads NAME and the WAL that waits behind it, in parallel: push.sh NAME REPOSITORY STANZA
#
# archive.sh starts this in PGDATA, in a process group of its own and with the repository's upload lock.
# pgBackRest's asynchronous archiver would upload all of pg_wal, including leftovers of earlier timelines. So it gets
# a queue of links instead. That is in memory, because archiving must also work on a full disk.
set -u
config=$(dirname "$0")
first=$1
repository=$2
stanza=$3
stored=${PGDATA%/*}/.archive/${stanza##*-}/stored
failed=${TMPDIR:-/tmp}/archive-failed.$repository
queue=${TMPDIR:-/tmp}/archive-queue.$repository
results=$queue/archive/$stanza/out # pgBackRest writes NAME.ok or NAME.error

MAX_FILES=256
STALL_TICKS=600 # of 0.5 s
SHUTDOWN_SECONDS=4

list_waiting_files() {
    echo "$first"
    [ ! -e "$failed" ] || return 0 # after a failure, one file shows whether the repository works again
    for status in pg_wal/archive_status/"$(printf %.8s "$first")"*.ready; do
        name=${status##*/}
        name=${name%.ready}
        if [ "$name" != "$first" ] && [ -e "pg_wal/$name" ] && [ ! -e "$stored/$name.$repository" ]; then
            echo "$name"
        fi
    done
}

fill_queue() {
    rm -rf "$queue"
    mkdir -p "$queue/pg_wal/archive_status" || return
    for name; do true > "$queue/pg_wal/archive_status/$name.ready"; done
    for name; do echo "$PGDATA/pg_wal/$name"; done | xargs -d '\n' ln -s -t "$queue/pg_wal"
    ln -s "$PGDATA/global" "$queue"
}

# On a full disk this may fail. archive.sh then reads the results from the queue.
record_results() {
    mkdir -p "$stored" || return
    for result in "$results"/*.ok; do
        name=${result##*/}
        [ ! -e "$result" ] || true > "$stored/${name%.ok}.$repository" || return
    done
    rm -rf "$queue"
}

running() { read -r postmaster < postmaster.pid && kill -0 "$postmaster" && grep -q '^ready' postmaster.pid; }

# Return at the first error, after five minutes without an upload, or soon after a shutdown has begun: neither a
# frozen repository nor a backlog may hold up a switchover.
watch_upload() {
    uploaded=''
    idle_ticks=0
    while sleep 0.5 && running; do
        set -- "$results"/[0-9A-F]*.error
        [ ! -e "$1" ] || return
        set -- "$results"/*.ok
        [ "$*" = "$uploaded" ] || idle_ticks=0
        uploaded=$*
        idle_ticks=$((idle_ticks + 1))
        [ "$idle_ticks" -lt "$STALL_TICKS" ] || return
    done
    [ -e "$failed" ] || sleep "$SHUTDOWN_SECONDS"
}

# shellcheck disable=SC2046 # the names of WAL files are plain
set -- $(list_waiting_files | sed -n "1,${MAX_FILES}p")
fill_queue "$@" || exit 1

processes=$(sh "$config/processes.sh")
[ "$processes" -le $# ] || processes=$#

pgbackrest --config="$config/repo$repository.conf" --stanza="$stanza" --io-timeout=15 \
    --pg1-path="$queue" --spool-path="$queue" --lock-path="$queue" --archive-async --process-max="$processes" \
    archive-push:async "$queue/pg_wal" &
upload=$!
(
    watch_upload
    kill -KILL "$upload"
) > /dev/null 2>&1 &
if ! wait "$upload" 2> /dev/null; then
    echo "WARNING: the upload of WAL to repository $repository has failed or was stopped" >&2
    touch "$failed"
fi
record_results
kill -s KILL -- -$$ # the watcher and any of pgBackRest's workers, all of which hold the lock
