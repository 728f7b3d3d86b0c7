# Written by kbpg. Stops the cluster's containers at shutdown, while the network is still up.
#
# With live-restore, containers outlive the Docker daemon and would be killed late in the shutdown. A primary that
# stops cleanly fails over at once; a killed one only when its lock expires. $1 is a directory with one file per
# container, which holds the container's short ID. $2 is how many seconds to wait while no checkpoint makes progress.
set -u
export LC_ALL=C
alive() { [ -d "/proc/$1" ] && ! grep -qs '^State:[[:space:]]*Z' "/proc/$1/status"; }
# Changes while the checkpointer writes pages, or waits for the disk again and again, as it does in fsync
checkpoint_position() {
    [ "$checkpointer" ] || return 0
    awk '$1 == "wchar:" { printf "%.0f\n", $2 / 8192 }
         $1 == "State:" { syncing = $2 == "D" }
         $1 == "voluntary_ctxt_switches:" && syncing { print $2 }' "$checkpointer/io" "$checkpointer/status" 2> /dev/null
}

# If Docker is running, this is not a shutdown, and Docker would restart the containers
for process in /proc/[0-9]*; do
    { read -r name < "$process/comm"; } 2> /dev/null && [ "$name" = dockerd ] && exit 0
done
ended=
checkpointer=
for marker in "$1"/*; do
    id=$(sed -n 's/.*container=\([0-9a-f]\{12\}\).*/\1/p' "$marker" 2> /dev/null)
    [ "$id" ] || continue
    # On SIGTERM, PgBouncer would wait for all clients to leave
    case ${marker##*/} in pgbouncer) signal=INT ;; *) signal=TERM ;; esac
    for process in /proc/[0-9]*; do
        grep -qs "$id" "$process/cgroup" || continue
        if [ "${marker##*/}" = patroni ] && grep -aqs '^postgres: [^ ]* checkpointer' "$process/cmdline"; then
            checkpointer=$process
        fi
        # The container's init process has PID 1 in its namespace
        grep -qs '^NSpid:.*[[:space:]]1$' "$process/status" || continue
        kill -s "$signal" "${process#/proc/}" && ended="$ended ${process#/proc/}"
    done
done
polls=$((${2:-120} * 5))
left=$polls
position=
for pid in $ended; do
    while alive "$pid" && [ "$left" -gt 0 ]; do
        sleep 0.2
        left=$((left - 1))
        previous=$position
        position=$(checkpoint_position)
        [ "$position" = "$previous" ] || left=$polls
    done
done
exit 0
