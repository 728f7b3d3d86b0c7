"""Save the log of a container that kbpg replaces or removes, and read saved logs.

Docker deletes a log together with its container. So the old container is only renamed, which is instant while clients
wait for its replacement. Once that is running, a background job on the host compresses the log and removes the old
container. Until then the log is read from the renamed container, even if the host went down in between.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from kbpg.engine.model import Site
from kbpg.errors import HostError
from kbpg.hosts.host import Writer
from kbpg.services.layout import host_paths

MAX_TOTAL_BYTES = 100_000_000
"""Total bytes of saved logs per host; the oldest are deleted first. 100 MB of PostgreSQL log compress to 6 MB."""
MIN_FREE_BYTES = 1_000_000_000
"""Bytes that must be free for a log to be saved: PostgreSQL's data is on the same disk."""
MAX_LINES = 2_000_000
"""Lines saved per log. kbpg's own containers keep fewer, but an adopted one may have more."""
RETIRED_PREFIX = "kbpg-former-"
"""A container whose log is waiting to be saved is named with this prefix, its old name and the time."""

# --- Saving logs ---


# Docker must never restart it: two PostgreSQL servers must not share a data directory. A container that cannot be
# stopped or renamed is removed together with its log.
_STOP_AND_RENAME = f"""\
docker stop --time "$2" "$1" && docker update --restart=no "$1" &&
  docker rename "$1" "{RETIRED_PREFIX}$1-$(date -u +%Y%m%dT%H%M%S.%3NZ)" && exit
docker rm --force "$1"
"""
# Runs one at a time per host, at the lowest CPU priority. ulimit counts 512-byte blocks. The log is lost if Docker's
# logging driver cannot be read or the disk is full. Anonymous volumes are removed too, except those of a container
# that kbpg did not start, which may hold data.
_SAVE_LOGS = rf"""
directory=$1 limit=$2 room=$3 lines=$4
umask 077
mkdir -p "$directory" && cd "$directory" && exec 9<. && flock 9 && rm -f ./*.part && there=yes
ulimit -f $((limit / 512 + 1))
free() {{ set -- $(stat -f -c '%a %S' .) && [ $(($1 * $2)) -gt "$room" ]; }}
pack() {{
  status=$({{ {{ docker logs --timestamps --tail "$lines" "$1" 2>&1; echo $? >&3; }} | gzip >"$2.part"; }} 3>&1) &&
    [ "$status" = 0 ] && mv "$2.part" "$2"
}}
volumes='{{{{if index .Config.Labels "kbpg.spec"}}}}--volumes{{{{end}}}}'
for former in $(docker ps --all --filter name={RETIRED_PREFIX} --format '{{{{.Names}}}}'); do
  [ "$there" ] && free && pack "$former" "${{former#{RETIRED_PREFIX}}}.gz"
  docker rm $(docker inspect --format "$volumes" "$former") "$former"
done
[ "$there" ] || exit
rm -f ./*.part
sum=0
for file in $(ls -t); do
  sum=$((sum + $(stat -c %s "$file")))
  [ "$sum" -le "$limit" ] || rm -f "$file"
done
"""
_RUN_IN_BACKGROUND = """\
setsid timeout 900 nice -n 19 sh -c "$@" >/dev/null 2>&1 </dev/null &
"""


@contextlib.contextmanager
def remove_container_keeping_log(site: Site, container: str, seconds: int) -> Iterator[None]:
    """Stop and rename a container before the block, and save its log afterwards, even if the block raises.

    The container gets `seconds` to stop cleanly, and its data is kept. Raises `HostError` if it could not be removed.
    """
    script = ["sh", "-c", _STOP_AND_RENAME, "kbpg-take-away", container, str(seconds)]
    site.host.run(script, timeout=seconds + 30)
    try:
        yield
    finally:
        # An unreachable host is reported elsewhere
        with contextlib.suppress(HostError):
            words = (
                host_paths(site.context).saved_logs_dir,
                str(MAX_TOTAL_BYTES),
                str(MIN_FREE_BYTES),
                str(MAX_LINES),
            )
            site.host.run(
                ["sh", "-c", _RUN_IN_BACKGROUND, "kbpg-pack-logs", _SAVE_LOGS, "kbpg-pack-logs", *words],
                check=False,
            )


def remove_retired_containers(host: Writer) -> None:
    """Remove the renamed containers whose logs have not been saved yet, together with their logs."""
    asked = ["docker", "ps", "--all", "--quiet", "--filter", f"name={RETIRED_PREFIX}"]
    if found := host.run(asked, check=False).stdout.split():
        # Docker refuses if the background job is already removing one
        host.run(["docker", "rm", "--force", "--volumes", *found], check=False)


# --- Reading saved logs ---


READ_SAVED_LOGS_SCRIPT = rf"""
# Print the names of its former containers since the time $from, the newest first. Packed meanwhile, one is in both.
formers() {{
  {{
    docker ps --all --filter "name={RETIRED_PREFIX}$name-" --format '{{{{.Names}}}}' | sed 's/^{RETIRED_PREFIX}//'
    ls "$directory" | sed -n "s/^\($name-.*\)\.gz\$/\1/p"
  }} 2>/dev/null | LC_ALL=C sort -ru | LC_ALL=C awk -v from="$name-$(echo "$from" | tr -d :-)" '$0 > from'
}}
# Print the log of one, from $from on. Each line begins with its time. In a long one that stands again wherever Docker
# has cut it, and a password that is cut could not be masked.
log_of() {{
  if [ -e "$directory/$1.gz" ]; then gzip -dc "$directory/$1.gz"
  else docker logs --timestamps "{RETIRED_PREFIX}$1" 2>&1 || gzip -dc "$directory/$1.gz"; fi 2>/dev/null |
    LC_ALL=C awk -v from="$from" '
      {{ time = substr($0, 1, 31) }}
      time < from || time !~ /^[0-9-]+T[0-9:.]+Z $/ {{ next }}
      {{ line = substr($0, 32); if (length(line) > 16384) gsub(time, "", line); print line }}'
}}
# Print the last $lines of all of them; all where it is empty
former_lines() {{
  chosen= found=0
  for former in $(formers); do
    chosen="$former $chosen"
    [ "$lines" ] || continue
    found=$((found + $(log_of "$former" | wc -l)))
    [ "$found" -lt "$lines" ] || break
  done
  for former in $chosen; do log_of "$former"; done | if [ "$lines" ]; then tail -n "$lines"; else cat; fi
}}
"""
"""Shell functions. They use the variables `directory`, `name` (of the container), `from` (a UTC time in Docker's
format, or "") and `lines` (a count, or "")."""
