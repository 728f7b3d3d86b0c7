"""A `docker` program that knows only logs.

A container is a directory under `containers`, next to the program. Its file `log` has timestamped lines, and
`json.log` is what Docker names as its log file.
"""

import os

_PROGRAM = r"""#!/bin/sh
cd "$(dirname "$0")/containers" || exit
while [ -e ../hung ]; do sleep 0.1; done
verb=$1; shift
for last; do :; done
missing() { echo "Error response from daemon: No such container: $last" >&2; exit 1; }
case $verb in
  ps) ls | grep kbpg-former- | grep -e "$(echo "$*" | sed 's/.*name=\([^ ]*\).*/\1/')"; exit 0 ;;
  rename) [ ! -e "$1/stuck" ] && mv "$1" "$2"; exit ;;
esac
[ -d "$last" ] || missing
case $verb in
  rm) rm -r "$last" ;;
  inspect) case $* in *LogPath*) echo "$PWD/$last/json.log" ;; *) echo --volumes ;; esac ;;
  container) echo true ;;
  logs)
    echo "$*" >../last-options
    [ ! -e "$last/unreadable" ] || { echo "configured logging driver does not support reading" >&2; exit 1; }
    [ ! -e "$last/silent" ] || { echo $$; exec sleep 300; }
    tail=+1 since=0- until=9-
    while [ $# -gt 1 ]; do
      case $1 in
        --tail) tail=$2 ;;
        --since) since=$2 ;;
        --until) until=$2 ;;
      esac
      shift
    done
    tail -n "$tail" "$last/log" | awk -v since="$since" -v until="$until" '$1 >= since && $1 <= until' ;;
esac
"""


def install_docker(root):
    """Return an environment with the program on its PATH."""
    (root / "containers").mkdir(parents=True)
    (root / "docker").write_text(_PROGRAM)
    (root / "docker").chmod(0o755)
    return {**os.environ, "PATH": f"{root}:{os.environ['PATH']}", "TZ": "UTC"}


def append_log(root, container, *lines):
    """Each line is "HH:MM text"."""
    directory = root / "containers" / container
    directory.mkdir(exist_ok=True)
    with (directory / "log").open("a") as log:
        log.writelines(f"2020-11-23T{line[:5]}:00.000000000Z {line[6:]}\n" for line in lines)
