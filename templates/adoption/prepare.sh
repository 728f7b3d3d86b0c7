#!/bin/bash
# shellcheck shell=bash disable=SC2089,SC2090 # `declare -p` quotes $edit correctly
# Prepare a Patroni cluster for `kbpg apply-all --adopt`: move its data into pgdata, and give Raft a password.
# This stops PostgreSQL on all nodes. Read docs/adopting.md first. After a failure, run it again in the same directory.
set -euo pipefail

# Environment variables override these paths.
data=${DATA_DIR:-/opt/keybuzz/postgres/data}
config=${CONFIG:-/opt/keybuzz/patroni/patroni.yml} # Patroni's configuration on the hosts
mounted_config=${MOUNTED_CONFIG:-/etc/patroni.yml} # the same file in the container

if [[ $# = 0 || $1 = -* ]]; then
    echo "usage: bash $0 root@HOST...    (all db hosts; stops PostgreSQL on them)" >&2
    exit 2
fi
hosts=("$@")
password=$(head -c 24 /dev/urandom | base64)

edit='
import os, sys, yaml
import cryptography.fernet  # Raft needs it for a password
config = yaml.safe_load(open(sys.argv[1]))
old = config["postgresql"]["data_dir"].rstrip("/")
assert "PATRONI_POSTGRESQL_DATA_DIR" not in os.environ, "the environment overrides data_dir"
assert f" {old}/" not in open("/proc/mounts").read(), "a volume is mounted inside data_dir"
assert old + "/" not in config["raft"].get("data_dir", "") + "/", "Raft stores its files inside data_dir"
config["postgresql"]["data_dir"] = old + sys.argv[2]
config["raft"]["password"] = config["raft"].get("password") or input()
print(yaml.safe_dump(config))'

# --- These functions run on a db host, in $data ---

fail() {
    echo "$HOSTNAME: $1" >&2
    exit 1
}

ctl() { docker exec patroni patronictl -c "$mounted_config" "$@"; }

write_config() {
    suffix=/pgdata
    if [ ! -e PG_VERSION ]; then
        suffix=
        cd pgdata
    fi
    docker exec patroni cat "$mounted_config" | cmp - "$config"
    install -o 999 -g 999 -m 600 /dev/null "$config.new"
    docker exec -i patroni python3 -c "$edit" "$mounted_config" "$suffix" <<< "$password" > "$config.new"
}

await_pause() {
    [ -e PG_VERSION ] || cd pgdata
    until grep -q '"pause": true' patroni.dynamic.json; do sleep 1; done
}

stop_postgres() {
    [ -e PG_VERSION ] || cd pgdata
    [ -e postmaster.pid ] || return 0
    if [ ! -e standby.signal ]; then
        [ "$(ctl list | grep -c streaming)" = $((${#hosts[@]} - 1)) ] ||
            fail "a replica is not streaming, or the arguments are not exactly the db hosts"
    elif [ "$1" = primary ]; then
        return
    fi
    docker exec -u 999 patroni pg_ctl stop -m fast -t 600 -D "$(sed -n 2p postmaster.pid)"
}

move_data() {
    [ -e "$config.new" ] || return 0
    [ -z "$(find . -maxdepth 2 -name postmaster.pid)" ] || fail "PostgreSQL has not stopped"
    docker stop patroni
    if [ -e PG_VERSION ] || [ -d pgdata.new ]; then
        install -d -o 999 -g 999 -m 700 pgdata.new
        find . -mindepth 1 -maxdepth 1 ! -name pgdata.new ! -name lost+found -exec mv -t pgdata.new {} +
        mv -T pgdata.new pgdata
    fi
    [ -e pgdata/PG_VERSION ] || fail "no data in $data: is its volume mounted?"
    sync -f .
    cp -p "$config" "$config.old"
    mv "$config.new" "$config"
}

# --- The procedure ---

# The commands, and so the password, are sent on standard input.
on() {
    ssh "$1" bash <<< "set -euo pipefail
        $(declare -p hosts data config mounted_config password edit; declare -f)
        cd \"\$data\"; $2"
}

on_all() { for host in "${hosts[@]}"; do on "$host" "$1"; done; }

if [ ! -e prepare.stopped ]; then
    on_all write_config
    on "${hosts[0]}" "ctl edit-config --force --quiet --set pause=true" # no failover, restart or initdb
    on_all await_pause
    on_all "stop_postgres primary" # first, so that the replicas receive all of its WAL
    on_all "stop_postgres replica"
    touch prepare.stopped
fi
on_all move_data
on_all "docker start patroni"
on "${hosts[0]}" "ctl edit-config --force --quiet --set pause=null"
