#!/bin/sh
# Keeps HAProxy from sending new reads to a replica until kbpg closes the standard input, or the time is up.
trap '' HUP PIPE
container=$1 replica=$2 seconds=$3
set_state() {
  echo "set server replicas/$replica state $1" |
    timeout -k 1 5 docker exec --interactive "$container" socat -t 2 - /run/haproxy/admin.sock >/dev/null 2>&1
}
set_state drain
echo kbpg-drain:started
timeout "$seconds" cat >/dev/null
# A stopped HAProxy forgets the state by itself
for _ in $(seq 60); do
  set_state ready && break
  [ "$(timeout -k 1 5 docker inspect --format '{{.State.Running}}' "$container" 2>/dev/null)" != false ] || break
  sleep 1
done
