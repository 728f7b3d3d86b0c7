# Written by kbpg. Stops the cluster's containers at shutdown, while the network is still up.
#
# With live-restore, containers outlive the Docker daemon and would be killed late in the shutdown. A primary that
# stops cleanly fails over at once; a killed one only when its lock expires. $1 is a directory with one file per
# container, which holds the container's short ID.
set -u
export LC_ALL=C
alive() { [ -d "/proc/$1" ] && ! grep -qs '^State:[[:space:]]*Z' "/proc/$1/status"; }

# If Docker is running, this is not a shutdown, and Docker would restart the containers
for process in /proc/[0-9]*; do
    { read -r name < "$process/comm"; } 2> /dev/null && [ "$name" = dockerd ] && exit 0
done
ended=
for marker in "$1"/*; do
    id=$(sed -n 's/.*container=\([0-9a-f]\{12\}\).*/\1/p' "$marker" 2> /dev/null)
    [ "$id" ] || continue
    # On SIGTERM, PgBouncer would wait for all clients to leave
    case ${marker##*/} in pgbouncer) signal=INT ;; *) signal=TERM ;; esac
    for process in /proc/[0-9]*; do
        # The container's init process: in its cgroup, with PID 1 in its namespace
        grep -qs "$id" "$process/cgroup" || continue
        grep -qs '^NSpid:.*[[:space:]]1$' "$process/status" || continue
        kill -s "$signal" "${process#/proc/}" && ended="$ended ${process#/proc/}"
    done
done
left=$((${2:-120} * 5))
for pid in $ended; do
    while alive "$pid" && [ "$left" -gt 0 ]; do
        sleep 0.2
        left=$((left - 1))
    done
done
exit 0
