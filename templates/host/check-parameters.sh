#!/bin/sh
# Checks whether PostgreSQL would start, without affecting the running server. Runs in Patroni's container.
# The arguments name the parameters that change; standard input has their new lines for postgresql.conf.
#
# To compute shared_memory_size, the postmaster validates its settings, loads libraries and sets up TLS, and exits before
# it allocates memory or opens ports (PostmasterMain). It takes a lock file, hence the directory of symbolic links.
[ -r "$PGDATA/global/pg_control" ] && directory=$(mktemp -d) || exit 0
trap 'rm -rf "$directory"' EXIT
cd "$directory" && ln -s "$PGDATA"/* . && rm -f postmaster.* postgresql.conf || exit 0
# ALTER SYSTEM must neither hide a bad value nor block a good one
[ $# -eq 0 ] || rm -f postgresql.auto.conf
awk -v names=" $* " '!index(names, " " tolower($1) " ")' "$PGDATA/postgresql.conf" > postgresql.conf || exit 0
cat >> postgresql.conf || exit 0
postgres -D "$directory" -C shared_memory_size -c data_directory="$directory" 2>&1
