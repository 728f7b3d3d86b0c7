#!/bin/bash
# shellcheck shell=bash
# Written by kbpg. Starts PgBouncer, and follows the local HAProxy's state: start.sh LISTEN_ADDRESS PORT [PROCESS]
# PROCESS names one of several processes. See docs/adr/0038-proxy-supervision.md.
set -u
address=$1 port=$2 process=${3:-}
directory=/run/pgbouncer${process:+/$process}
configuration=$directory/pgbouncer.ini
userlist=/run/pgbouncer/userlist.txt # see logins.sh
pgbouncer=$$
interval=0.5
failures_to_leave=6 successes_to_return=6
read_lifetime=60 # server_lifetime in pgbouncer.ini

# The arguments are further files. Later definitions of a database replace earlier ones.
write_configuration() {
    {
        echo '%include /etc/pgbouncer/pgbouncer.ini'
        echo "auth_file = $userlist"
        for file in ${process:+"$process.ini"} "$@"; do echo "%include /etc/pgbouncer/$file"; done
    } > "$configuration.new"
    mv "$configuration.new" "$configuration"
}

# The user pgbouncer needs no password on the Unix socket, if it has PgBouncer's user ID.
console() {
    local length
    printf -v length '\\x%02x' $((${#1} + 5))
    printf "\0\0\0\x2b\0\3\0\0user\0pgbouncer\0database\0pgbouncer\0\0Q\0\0\0%b%s\0X\0\0\0\4" "$length" "$1" |
        timeout 5 socat -t 5 - "UNIX-CONNECT:$directory/.s.PGSQL.$port,shut-none" 2> /dev/null
}

# A reload that changes the host aborts the logins in progress, and PgBouncer then rejects clients for a moment.
is_logging_in() {
    console 'SHOW SERVERS' | grep -qaP '\x00\x03new\x00'
}

# Set `state` to ready, isolated, unresponsive or down, and `replicas` to those that take reads (pooler.lua).
poll_haproxy() {
    local connection read_port
    read -r read_port < /etc/pgbouncer/haproxy.port
    if { exec {connection}<> "/dev/tcp/127.0.0.1/$read_port"; } 2> /dev/null; then
        printf 'kbpgpoll' >&"$connection"
        read -r -t 1 -u "$connection" state replicas 2> /dev/null
        if (($? > 128)); then
            state=unresponsive
        elif [ "$state" != ready ] && [ "$state" != isolated ]; then
            # It has closed the connection: it is reloading, is full, or has a configuration without pooler.lua
            state=ready replicas=$previous_replicas
        fi
        exec {connection}>&-
    else
        state=down
    fi
}

# Connections through the previous HAProxy are closed once their transactions have ended.
choose_haproxy() {
    if [ "$state" = ready ]; then
        successes=$((successes + 1)) failures=0
    else
        successes=0 failures=$((failures + 1))
    fi
    if [ "$route" = local ] && { [ "$state" = down ] || ((failures >= failures_to_leave)); }; then
        route=remote
        write_configuration fallback.ini
        kill -HUP "$pgbouncer"
        echo "kbpg: the local HAProxy is $state: using another proxy's, if there is one" >&2
    elif [ "$route" = remote ] && ((successes >= successes_to_return)) && ! is_logging_in; then
        route=local
        write_configuration
        kill -HUP "$pgbouncer"
        echo "kbpg: using the local HAProxy again" >&2
    fi
}

# When a replica stops taking reads, the read pools' connections from before that expire, each once it is idle.
# RECONNECT would also abort the logins in progress.
expire_read_connections() {
    local replica age
    for replica in $previous_replicas; do
        [[ " $replicas " == *" $replica "* ]] || replica_left=$SECONDS
    done
    previous_replicas=$replicas
    [ -n "$replica_left" ] || return 0
    age=$((SECONDS - replica_left))
    if ((age < 0 || age >= read_lifetime)); then
        age=$read_lifetime replica_left=''
    fi
    console "SET server_lifetime = $age" > /dev/null
}

# Until PgBouncer runs, SIGHUP would end it.
await_pgbouncer() {
    until [ -S "$directory/.s.PGSQL.$port" ]; do sleep 0.1; done
}

# One of the processes does this for all. If it exits, another takes over.
follow_roles() {
    await_pgbouncer
    exec flock /run/pgbouncer/logins.lock bash /etc/pgbouncer/logins.sh "$configuration"
}

follow_haproxy() {
    local route=local state='' successes=0 failures=0 replicas='' previous_replicas='' replica_left=''
    trap '' PIPE
    await_pgbouncer
    mkfifo "$directory/timer"
    while :; do
        read -r -t "$interval" <> "$directory/timer" # sleeps without starting a process
        poll_haproxy
        choose_haproxy
        [ "$state" != ready ] || expire_read_connections
    done
}

# PgBouncer only warns about an address that the host does not have yet, and would listen on loopback alone
until socat -u /dev/null "UDP4-SENDTO:127.0.0.1:9,bind=$address" 2> /dev/null; do sleep 0.5; done
# Unlike HAProxy, it does not raise its own limit of open files
ulimit -n "$(ulimit -Hn)"
write_configuration
[ -e "$userlist" ] || ln -sf /etc/pgbouncer/userlist.txt "$userlist"
touch /run/pgbouncer/locked_roles # see logins.sh
follow_haproxy &
follow_roles &
exec pgbouncer "$configuration"
