#!/bin/sh
# Takes kbpg's lock and holds it until standard input is closed. That input is appended to the holder file.
# The holder file is written before the wait, so that others get a pid to kill. If the wait times out, the previous
# holder is restored. The waiting `flock` closes the first file: otherwise it would keep the lock of a killed shell.
directory=$1 who=$2 since=$3 doing=$4 wait_timeout=$5 priority=$6
holder=$directory/kbpg.holder
umask 077
exec 8>>"$directory/kbpg.lock" 9>>"$directory/kbpg.commands.lock" 7>>"$directory/kbpg.yielding.lock" || exit 1

tell() { printf '%s%s\t' kbpg-lock: "$1"; printf '%s\n' "$former" | tr '\n' '\t'; echo; }
last_value() { printf '%s\n' "$former" | sed -n "s/^$1 //p" | tail -n 1; }

take_over() {
  [ "$priority" = urgent ] && [ "$(last_value yields)" = yes ] || return
  pid=$(last_value pid)
  # The file may still name an earlier holder, whose pid has been reused
  [ "$(readlink "/proc/$pid/fd/8")" = "$(readlink "/proc/$$/fd/8")" ] || return
  kill "$pid" && flock --timeout 5 8
}

await_commands() {
  flock --timeout "$wait_timeout" 9 8>&- || return
  [ "$priority" = urgent ] || flock --timeout "$wait_timeout" 7 8>&- 9>&-
}

state=ok
flock --nonblock 8 || state=taken
former=$(cat "$holder" 2>/dev/null)
if [ $state = taken ] && ! take_over; then
  tell held
  exit 0
fi
umask 022
printf '%s\n' "who $who" "since $since" "doing $doing" "pid $$" >"$holder" || exit 1
if ! await_commands; then
  printf '%s\n' "$former" >"$holder"
  tell running
  exit 0
fi
exec 7>&- 9>&-
if [ $state = taken ]; then tell taken; else echo kbpg-lock:ok; fi
exec cat >>"$holder"
