#!/bin/sh
# Rolls a restore back if kbpg disappears during the cutover.
# Runs on the copy's host. Once the copy has the leader lock, the remaining work can wait for the next kbpg command.
# "?" is confirmed, which shows kbpg that the guard has not begun to roll back.
trap '' HUP PIPE
echo kbpg-copy:guarded
while :; do
  word=$(timeout "$1" dd bs=1 count=1 2>/dev/null)
  case $word in .) ;; '?') echo kbpg-copy:confirmed ;; d) exit 0 ;; *) break ;; esac
done
program="docker exec pgbackrest python3 /etc/pgbackrest/backup.py"
sleep "$4"  # Patroni's next round: a leader that was just stopped gives the lock up, and the copy takes it
[ "$(sh -c "$5")" = led ] && exit 0
[ "$($program holds-lock)" = true ] && exit 0
docker exec patroni pg_ctl stop --mode=fast --wait || docker exec patroni pg_ctl stop --mode=immediate --wait
$program give-back "$2" "$3"
$program resume
