#!/bin/bash
# shellcheck shell=bash
# Written by kbpg. Runs several PgBouncer processes, each under its own supervise.sh:
# processes.sh REQUEST LISTEN_ADDRESS PORT NAME=OWN_ADDRESS...
#
# Signals go to all processes. One that exits is started again while the others keep their clients. If none is left,
# the container exits. See docs/adr/0041-pgbouncer-processes.md.
set -u
set -m # each supervisor gets its own process group, and does not ignore SIGINT
request=$1 address=$2 port=$3
shift 3
interval=1
stopping=''
declare -A supervisors=()

start() {
    local name=${1%=*} own_address=${1#*=}
    rm -rf "/run/pgbouncer/$name"
    mkdir "/run/pgbouncer/$name"
    # PgBouncer writes a log line in pieces. grep keeps those of different processes apart.
    bash /etc/pgbouncer/supervise.sh "TCP4:$own_address:$port" "$request" \
        bash /etc/pgbouncer/start.sh "$address" "$port" "$name" 2> >(grep --text --line-buffered '' >&2) &
    supervisors[$1]=$!
    # The signal to stop may have arrived in the meantime
    [ -z "$stopping" ] || kill -KILL -- "-$!"
}

is_running() {
    kill -0 "${supervisors[$1]}" 2> /dev/null
}

# Succeeds if there is a process to receive it.
signal_all() {
    kill "-$1" "${supervisors[@]}" 2> /dev/null
}

restart_exited() {
    local process
    for process in "${!supervisors[@]}"; do
        if [ -z "$stopping" ] && ! is_running "$process"; then
            echo "kbpg supervisor: ${process%=*} has exited, and is started again" >&2
            kill -KILL -- "-${supervisors[$process]}" 2> /dev/null # what its scripts have left running
            start "$process"
        fi
    done
}

for signal in HUP USR1 USR2; do
    # shellcheck disable=SC2064 # the value is final
    trap "signal_all $signal" "$signal"
done
for signal in INT QUIT TERM; do
    # shellcheck disable=SC2064
    trap "stopping=yes interval=0.1; signal_all $signal" "$signal"
done

for process in "$@"; do
    start "$process"
done
while signal_all 0; do
    restart_exited
    sleep "$interval" &
    wait $! # unlike a command in the foreground, this lets a signal be forwarded at once
done
[ -n "$stopping" ]
