#!/bin/sh
# Takes kbpg's lock and holds it until standard input is closed.
# The holder file is written before the wait, so that others get a pid to kill. If the wait times out, the previous
# holder is restored. The waiting `flock` closes the first file: otherwise it would keep the lock of a killed shell.
umask 077
exec 8>>"$1/kbpg.lock" 9>>"$1/kbpg.commands.lock" || exit 1
tell() { printf '%s%s\t' kbpg-lock: "$1"; tr '\n' '\t' 2>/dev/null <"$2"; echo; exit 0; }
flock --nonblock 8 || tell held "$1/kbpg.holder"
former=$(cat "$1/kbpg.holder" 2>/dev/null)
umask 022
printf '%s\n' "who $2" "since $3" "doing $4" "pid $$" >"$1/kbpg.holder" || exit 1
if ! flock --timeout "$5" 9 8>&-; then
  printf '%s\n' "$former" >"$1/kbpg.holder"
  tell running "$1/kbpg.holder"
fi
exec 9>&-
echo kbpg-lock:ok
exec cat >/dev/null
