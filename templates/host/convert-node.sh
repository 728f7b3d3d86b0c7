#!/bin/sh
# On a db host: stop Patroni, convert its data with pg_upgrade, and start Patroni with the new major version. If
# pg_upgrade fails, the old container is started again. This runs to its end even if kbpg is killed.
# Arguments: the data directory; the suffix of the staged files; Patroni's configuration file; the cluster record;
# the agent's command, as shell text; then the command that starts the new container.
trap '' HUP PIPE
data=$1 staged=$2 config=$3 record=$4 convert=$5
shift 5
# A paused Patroni would leave PostgreSQL running, to be killed with the container
docker exec patroni pg_ctl stop --mode=fast --wait --timeout=120 >/dev/null 2>&1
# The agent learns from its input that Patroni has exited
result=$(docker stop patroni | sh -c "$convert" 2>&1)
if [ -e "$data.upgraded" ] && [ -e "$data" ]; then
  mv "$config$staged" "$config" && mv "$record$staged" "$record" && sync -d "${config%/*}" "${record%/*}" &&
    docker update --restart=no patroni >/dev/null &&
    docker rename patroni "kbpg-former-patroni-$(date -u +%Y%m%dT%H%M%S.%N | cut -c-19)Z" &&
    "$@" >/dev/null &&
    # Patroni, which takes seconds to start, would begin with recovery, and that empties unlogged tables
    docker exec patroni sh -c 'pg_ctl start --no-wait --silent >/proc/1/fd/1 2>&1'
else
  [ ! -e "$data/global/pg_control.old" ] || mv "$data/global/pg_control.old" "$data/global/pg_control"
  sync -d "$data/global"
  docker start patroni >/dev/null
fi
echo "$result"
