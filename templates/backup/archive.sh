#!/bin/sh
# Written by kbpg. archive_command on every node: archive.sh PATH CLUSTER
#
# It succeeds, and so lets PostgreSQL remove the file, only if every repository or this host's spool has it. The
# exception is an almost full disk (backup.disk_reserve). Under .archive/SYSTEM_IDENTIFIER, next to PGDATA:
#   spool/      files that the backup agent uploads if the archive lacks them
#   stored/     NAME.N: this file is in repository N
#   set-aside/  leftover segments that are not in the cluster's history
#   fetched.N/  segments that restore.sh has downloaded ahead of replay
#   discarded/  the names of segments that were dropped to keep the disk from filling
#   writable.N  the agent touches this unless repository N rejects uploads
set -u
umask 077
config=$(dirname "$0")
# shellcheck source=/dev/null
. "$config/archive.env" # REPOSITORIES, RESERVE_PERCENT, RESERVE_BYTES
cd "$PGDATA" || exit 1  # before a rewind, Patroni runs this from another directory
file=$1
name=${file##*/}
# The stanza's name includes the system identifier, so a rebuilt cluster never mixes with its predecessor's backups.
identifier=$(od -An -tu8 -N8 global/pg_control) || exit 1
identifier=${identifier##* }
stanza=$2-$identifier
root=${PGDATA%/*}/.archive/$identifier
failed=${TMPDIR:-/tmp}/archive-failed
queue=${TMPDIR:-/tmp}/archive-queue

# After a crash of the postmaster this script must exit: PostgreSQL cannot restart while its old archiver lives.
# Builtins only: every replica calls this twice a second.
running() {
    {
        read -r postmaster && kill -0 "$postmaster" || return 1
        while read -r line; do
            case $line in ready | standby) return 0 ;; esac
        done
    } 2> /dev/null < postmaster.pid
    return 1
}

older_than_a_minute() { [ -z "$(find "$1" -mmin -1 2> /dev/null)" ]; }

# In this order: push.sh moves its results from the first place to the second.
stored() { [ -e "$queue.$1/$name.ok" ] || [ -e "$root/stored/$name.$1" ]; }

stored_everywhere() {
    for repository in $REPOSITORIES; do stored "$repository" || return 1; done
}

on_current_timeline() {
    newest=00000001
    for history in pg_wal/*.history; do [ ! -e "$history" ] || newest=$history; done
    newest=${newest##*/}
    [ "${name#"${newest%.history}"}" != "$name" ]
}

has_backlog() {
    [ "$(find pg_wal/archive_status "$root/spool" -name '*.ready' -o -size +1000 2> /dev/null | wc -l)" -ge 4 ]
}

# Without a backlog, it is not the archive that fills the disk.
must_discard() {
    [ "$RESERVE_PERCENT" -gt 0 ] && [ ${#name} -eq 24 ] || return 1
    # shellcheck disable=SC2046
    set -- $(stat -f -c '%a %b %S' pg_wal/)
    [ $(($1 * 100)) -lt $(($2 * RESERVE_PERCENT)) ] || [ $(($1 * $3)) -lt "$RESERVE_BYTES" ] || return 1
    has_backlog
}

# This node has not tried to upload a file that it spools. So the spool may use most of the reserve, as long as a
# repository that lacks the file works.
must_discard_untried() {
    must_discard || return 1
    # shellcheck disable=SC2046
    set -- $(stat -f -c '%a %b %S' pg_wal/)
    [ $(($1 * $3)) -ge $((RESERVE_BYTES / 2)) ] || return 0
    for repository in $REPOSITORIES; do
        stored "$repository" || older_than_a_minute "$root/writable.$repository" || return 1
    done
}

discard() {
    ! stored_everywhere || exit 0
    echo "WARNING: the disk is almost full: discarding WAL segment $name, which may not be archived" >&2
    mkdir -p "$root/discarded" && touch "$root/discarded/$name" && sync "$root/discarded" "$root" "${root%/*}"
    exit 0
}

spool() {
    ! must_discard_untried || discard
    mkdir -p "$root/spool" "$root/set-aside" && sync "$root" "${root%/*}" || exit 1
    target=$root/spool/$name
    [ ! -e "$target" ] || cmp -s "$file" "$target" || target=$root/set-aside/$name.$(date +%s%N)
    new=$root/spool/new-$$
    cp --sparse=always "$file" "$new" && sync "$new" && mv "$new" "$target" && sync "${target%/*}" && exit 0
    rm -f "$new"
    exit 1
}

no_time_for_another_failure() {
    [ -e "$failed.$1" ] && ! older_than_a_minute "$failed.$1" && { ! running || must_discard; }
}

# Wait until the file is stored or the upload lock is ours: for five minutes, or for 5 s of a shutdown.
await_upload() {
    exec 9< "$config/repo$1.lock" # the agent's uploads take the same lock
    exec 8< "$config/repo$1.conf" # an older agent, which runs until kbpg replaces it, takes this one
    ticks=3000
    until stored "$1" || { flock --timeout 0.1 9 && flock --timeout 0.1 8; }; do
        running || [ "$ticks" -le 50 ] || ticks=50
        ticks=$((ticks - 1))
        [ "$ticks" -gt 0 ] || return 1
    done
}

# push.sh outlives this script, so the next calls find their files uploaded or on the way.
push() {
    ! no_time_for_another_failure "$1" || return
    if await_upload "$1" && ! stored "$1" && ! no_time_for_another_failure "$1"; then
        setsid sh "$config/push.sh" "$name" "$1" "$stanza" &
        await_upload "$1" 2> /dev/null # the shell would report that push.sh has killed its process group
    fi
    stored "$1" || touch "$failed.$1"
}

# A restored copy archives nothing before its cutover: if that is rolled back, its timeline must leave no trace.
while [ -e archive.hold ]; do
    running || exit 1
    sleep 0.5
done

# A replica keeps each segment until the primary has archived it. Waiting for that saves a copy.
waits=0
while [ -e standby.signal ] && on_current_timeline; do
    ! stored_everywhere || exit 0
    running || spool
    if [ $((waits % 8)) -eq 0 ]; then # these checks start processes
        if older_than_a_minute "pg_wal/archive_status/$name.ready" || must_discard_untried; then spool; fi
    fi
    waits=$((waits + 1))
    sleep 0.5
done

# Other nodes may hold the same file, or a leftover of that name: the agent decides what to upload.
# Patroni passes an absolute path, PostgreSQL a relative one.
if [ "${file#/}" != "$file" ] || ! on_current_timeline; then spool; fi

# The other site is about to become the source, and uploads the rest.
[ ! -e /run/postgresql/demoting-site ] || spool

for repository in $REPOSITORIES; do
    stored "$repository" || { push "$repository" & }
done
wait
for repository in $REPOSITORIES; do
    if [ -e "$failed.$repository" ] && stored "$repository" && running; then rm -f "$failed.$repository"; fi
done
! stored_everywhere || exit 0
! must_discard || discard
# A shutdown would wait for six attempts, and so may a switchover. Copying a backlog would take even longer.
running || has_backlog || spool
exit 1
