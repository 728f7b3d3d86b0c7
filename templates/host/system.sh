#!/bin/sh
# Prints name=value lines about the operating system and Docker, and leaves in $d the /proc directory of the process
# whose limits containers inherit. Arguments: the names of time services, each between "|"; a format for docker info.
# shellcheck source=/dev/null
if [ -r /etc/os-release ]; then . /etc/os-release; fi
echo "id=$ID"; echo "like=$ID_LIKE"; echo "name=$PRETTY_NAME"; echo "machine=$(uname -m)"
command -v apt-get >/dev/null && echo apt=yes
[ -d /run/systemd/system ] && echo "boot=$(systemctl is-enabled docker.service 2>/dev/null)"
if command -v docker >/dev/null; then
  # Discard stderr, such as warnings about the client's configuration
  if info=$(docker info --format "$2" 2>/dev/null); then
    echo "info=$info"
  else
    echo docker=silent
    echo "client=$(docker --version 2>/dev/null)"
    error=$(docker version --format '{{.Server.Version}}' 2>&1 >/dev/null)
    echo "docker_error=$(printf %s "$error" | tail -n 1)"
  fi
fi
# A single pass over /proc that forks no process for each entry
dockerd='' containerd='' vmware=''
for p in /proc/[0-9]*; do
  { read -r name <"$p/comm"; } 2>/dev/null || continue
  case $1 in *"|$name|"*) echo "time_service=$name" ;; esac
  case $name in
    dockerd) dockerd=${dockerd:-$p} ;;
    rootlesskit) echo rootless=yes ;;
    vmtoolsd) vmware=yes ;;
    # Of several, prefer Docker's own (below), then the system service
    containerd) grep -qs '/containerd[.]service$' "$p/cgroup" && containerd=$p || containerd=${containerd:-$p} ;;
  esac
done
[ "$vmware" ] && [ "$(vmware-toolbox-cmd timesync status 2>/dev/null)" = Enabled ] && echo time_service=vmtoolsd
# If there are several daemons, use the one that this host's Docker client talks to
pid=''
{ read -r pid </run/docker.pid || :; } 2>/dev/null
[ "$pid" ] && [ -r "/proc/$pid/limits" ] && dockerd=/proc/$pid
pid=''
{ read -r pid </run/docker/containerd/containerd.pid || :; } 2>/dev/null
[ "$pid" ] && [ -r "/proc/$pid/limits" ] && containerd=/proc/$pid
d=${containerd:-${dockerd:-/proc/self}}
while read -r a b c _ hard _; do [ "$a$b$c" = Maxopenfiles ] && echo "hard=$hard"; done <"$d/limits"
# dash's `read` reads one byte at a time, and /proc/sys then returns only the first
echo "nr_open=$(cat /proc/sys/fs/nr_open)"
# Fields of proc(5): the fifth is the mount point, propagation begins at the seventh
root=$(sed -n 's|^\([^ ]* \)\{4\}/ [^ ]*||p' /proc/self/mountinfo | tail -n 1)
case $root in *" shared:"* | *" master:"*) ;; *) echo root=private ;; esac
{ read -r enabled </sys/module/apparmor/parameters/enabled; } 2>/dev/null &&
  [ "$enabled" = Y ] && [ ! -x /sbin/apparmor_parser ] && echo apparmor=missing
