"""Logs of former containers: the host keeps them when kbpg replaces or removes a container, and shows them again.

Docker removes a log with its container. So a container that goes is only renamed, which takes no time while clients
wait for the next one. Once that one runs, the host itself packs the log and removes the container, in the background.
Until then the log is read from the renamed container, also where the host went down in between.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from kbpg.engine.model import Site
from kbpg.errors import HostError
from kbpg.hosts.host import Writer
from kbpg.services.layout import layout

LIMIT = 100_000_000
"""Bytes of all packed logs on a host: the oldest go first. Measured: a full log of PostgreSQL's, 100 MB, is 6 MB."""
ROOM = 1_000_000_000
"""Bytes that have to be free for a log to be packed: PostgreSQL's data is on the same disk."""
LINES = 2_000_000
"""Lines of a log that are packed at most: more than kbpg's own containers have, which another's may."""
PREFIX = "kbpg-former-"
"""How the name of a container begins that only waits for its log to be packed: PREFIX, its name, the time."""

# --- A container that goes: renamed, then packed ---


# Docker never starts it again: two PostgreSQLs must not work on one directory. What does not stop, or cannot be
# renamed, goes with its log.
_TAKE_AWAY = f"""\
docker stop --time "$2" "$1" && docker update --restart=no "$1" &&
  docker rename "$1" "{PREFIX}$1-$(date -u +%Y%m%dT%H%M%S.%3NZ)" && exit
docker rm --force "$1"
"""
# One at a time on a host, and with what processors have left. ulimit counts blocks of 512 bytes. Docker's logger may
# not be one that can be read; then, as where the disk is full, the log is lost. Anonymous volumes go too, but not
# those of a container that kbpg did not start: data may be in them.
_PACK = rf"""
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
for former in $(docker ps --all --filter name={PREFIX} --format '{{{{.Names}}}}'); do
  [ "$there" ] && free && pack "$former" "${{former#{PREFIX}}}.gz"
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
_BEHIND = """\
setsid timeout 900 nice -n 19 sh -c "$@" >/dev/null 2>&1 </dev/null &
"""


@contextlib.contextmanager
def taken_away(site: Site, container: str, seconds: int) -> Iterator[None]:
    """Stop a container and take it away before the block; its log is packed after the block, however that ends.

    It has so many seconds to end cleanly, and its data stays. Raises `HostError` where it is still there.
    """
    script = ["sh", "-c", _TAKE_AWAY, "kbpg-take-away", container, str(seconds)]
    site.host.run(script, timeout=seconds + 30)
    try:
        yield
    finally:
        # A host that is lost is somebody else's error
        with contextlib.suppress(HostError):
            words = (layout(site.context).logs, str(LIMIT), str(ROOM), str(LINES))
            site.host.run(
                ["sh", "-c", _BEHIND, "kbpg-pack-logs", _PACK, "kbpg-pack-logs", *words], check=False
            )


def remove_former(host: Writer) -> None:
    """Remove the containers whose logs are not packed yet, with their logs."""
    asked = ["docker", "ps", "--all", "--quiet", "--filter", f"name={PREFIX}"]
    if found := host.run(asked, check=False).stdout.split():
        # Docker refuses where the host itself has begun to remove one
        host.run(["docker", "rm", "--force", "--volumes", *found], check=False)


# --- The same logs, read: those of one name, in order ---


READ = rf"""
# Print the names of its former containers since the time $from, the newest first. Packed meanwhile, one is in both.
formers() {{
  {{
    docker ps --all --filter "name={PREFIX}$name-" --format '{{{{.Names}}}}' | sed 's/^{PREFIX}//'
    ls "$directory" | sed -n "s/^\($name-.*\)\.gz\$/\1/p"
  }} 2>/dev/null | LC_ALL=C sort -ru | LC_ALL=C awk -v from="$name-$(echo "$from" | tr -d :-)" '$0 > from'
}}
# Print the log of one, from $from on. Each line begins with its time. In a long one that stands again wherever Docker
# has cut it, and a password that is cut could not be masked.
log_of() {{
  if [ -e "$directory/$1.gz" ]; then gzip -dc "$directory/$1.gz"
  else docker logs --timestamps "{PREFIX}$1" 2>&1 || gzip -dc "$directory/$1.gz"; fi 2>/dev/null |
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
"""Functions of sh. They take `directory`, `name` of the container, `from` (a time in UTC as Docker writes it, or "")
and `lines` (how many, or "")."""
