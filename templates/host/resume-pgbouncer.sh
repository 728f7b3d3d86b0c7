#!/bin/sh
# In PgBouncer's container: close kbpg's console connections, then resume. In this order, a PAUSE or SET that kbpg
# sends late is either undone or never arrives. Fails if a process has not responded, so that the guard tries again.
# Arguments: the process to signal, "yes" if the pools may be frozen, and SOCKET=CLIENT_ID for each connection.
pid=$1 frozen=$2
shift 2
timed_out=124 status=0

# The user pgbouncer needs no password on the Unix socket. The command is padded to the length in its header.
console() {
  printf '\0\0\0\53\0\3\0\0user\0pgbouncer\0database\0pgbouncer\0\0Q\0\0\0\45%-32s\0X\0\0\0\4' "$2" |
    timeout 2 socat -t 5 - "UNIX-CONNECT:$1,shut-none" >/dev/null 2>&1
}

for connection; do
  console "${connection%=*}" "KILL_CLIENT ${connection##*=}"
  [ $? != $timed_out ] || status=1
done
[ -z "$frozen" ] || kill -HUP "$pid" || exit
kill -USR2 "$pid" || exit
exit $status
