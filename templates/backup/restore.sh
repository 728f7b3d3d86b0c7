#!/bin/sh
# Written by kbpg. restore_command of a standby site that cannot stream: restore.sh NAME PATH CLUSTER
# A repository that fails is skipped for a minute, so that it delays neither streaming nor a promotion for long.
# kbpg site promote compares the result with the end of the archive.
set -u
config=$(dirname "$0")
# shellcheck source=/dev/null
. "$config/archive.env"
identifier=$(od -An -tu8 -N8 "$PGDATA/global/pg_control") || exit 1
for repository in $REPOSITORIES; do
    failed=${TMPDIR:-/tmp}/restore-failed.$repository
    [ -z "$(find "$failed" -mmin -1 2> /dev/null)" ] || continue
    timeout -k 1 30 pgbackrest --config="$config/repo$repository.conf" --stanza="$3-${identifier##* }" \
        --pg1-path="$PGDATA" --io-timeout=5 archive-get "$1" "$2"
    case $? in
        0) exit 0 ;;
        1) ;; # not in this repository
        *) touch "$failed" ;;
    esac
done
exit 1
