#!/bin/sh
# Resumes PgBouncer if kbpg disappears during a pause.
# dd reads one byte at a time; head and read may consume more than requested. During a switchover the guard waits
# until HAProxy routes to the new primary: clients resumed earlier would reach the old one while it shuts down. A
# stopped container counts as resumed. `LeftoverPause` searches the state file for "the guard " and "the guard let ".
# The time limit includes the wait for open transactions. From "h" on, at most $10 seconds of it are left.
# Each "+" adds PAUSE_EXTENSION (cluster/pooler_pause.py) to the time limit.
# Between "f" and "u" the pools are frozen (cluster/pool_freeze.py), which a reload undoes.
# From "l" until the guard exits, HAProxy makes new direct connections wait (await_leader.lua).
# "f", "h", "l" and "?" are confirmed, which shows kbpg that the guard has not begun to resume the clients.
# $11 is the text of resume-pgbouncer.sh. The remaining arguments are kbpg's console connections, which that closes.
trap '' HUP PIPE
umask 077
note=$1 bound=$2 silence=$3 pooler=$4 proxy=$5 leaving=$6 persistence=$8 docker_timeout=$9 hold=${10}
doing=$7 resume_script=${11}
shift 11
began=$(date +%s)
in_time() { [ $(($(date +%s) - began)) -lt "$bound" ]; }
asked() { timeout -k 1 "$docker_timeout" docker "$@" 2>/dev/null; }
tell() { printf '%s %s\n' "$(date -u +%Y-%m-%dT%H:%M:%SZ)" "$1" >>"$note"; }
confirm() { echo kbpg-guard:confirmed; }
haproxy() { asked exec "$proxy" sh -c "echo '$1' | socat -t 2 - /run/haproxy/admin.sock"; }
hold_logins() { haproxy "hold-logins $1" >/dev/null; }
leads() {
  haproxy 'show stat primary -1 -1' |
    awk -F, -v leaving="$leaving" '
      $1 == "primary" && $2 !~ /^(FRONTEND|BACKEND)$/ && $2 != leaving && $18 ~ /^UP/ { up = 1 }
      END { exit !up }'
}
resume() {
  asked exec "$pooler" sh -c "$resume_script" resume 1 "$frozen" "$@" >/dev/null ||
    [ "$(asked inspect "$pooler" --format '{{.State.Running}}')" = false ]
}
let_go() {
  failed='' ends=$(($(date +%s) + persistence))
  until resume "$@"; do
    [ -n "$failed" ] || tell "$why: the guard could not resume $pooler yet and is retrying"
    failed=yes
    [ "$(date +%s)" -lt "$ends" ] || return 1
    sleep 1
  done
}
: >"$note" && tell "$doing: pausing the clients of $pooler" || exit 1
echo kbpg-guard:armed
frozen='' under_way='' extended='' asked_to='' why="kbpg was killed or lost its connection"
while :; do
  in_time || { why="the pause reached its limit of $bound s"; break; }
  word=$(timeout "$silence" dd bs=1 count=1 2>/dev/null)
  case $word in
    .) ;;
    '?') confirm ;;
    f) frozen=yes; confirm ;;
    u) frozen='' ;;
    h)
      confirm
      under_way=yes held_until=$(($(date +%s) - began + hold))
      [ "$bound" -le "$held_until" ] || bound=$held_until
      tell "the switchover was requested"
      ;;
    l) trap 'hold_logins 0' EXIT; hold_logins "$hold"; confirm ;;
    +) extended=yes bound=$((bound + 10)); tell "the pause was extended to $bound s for a checkpoint" ;;
    r) asked_to=yes why="RESUME failed on the PgBouncer console"; break ;;
    d) rm -f "$note"; exit 0 ;;
    *) break ;;
  esac
done
if [ -n "$under_way" ] && [ -n "$leaving" ] && [ -z "$asked_to" ]; then
  while in_time && ! leads; do sleep 0.2; done
elif [ -n "$extended" ] && [ -z "$asked_to" ]; then
  # HAProxy does not show whether a restart in place is over, or is still in its checkpoint
  while in_time; do sleep 0.2; done
fi
if ! let_go "$@"; then
  tell "$why: the guard could not resume $pooler"
  echo kbpg-guard:failed
  exit 1
fi
if [ -n "$asked_to" ]; then
  rm -f "$note"
  echo kbpg-guard:resumed
else
  tell "$why: the guard let the clients of $pooler resume"
  echo kbpg-guard:expired
fi
