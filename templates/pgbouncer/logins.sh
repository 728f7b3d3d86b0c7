#!/bin/bash
# shellcheck shell=bash
# Written by kbpg. Keeps the verifiers that PgBouncer has from userlist.txt up to date: logins.sh CONFIGURATION
#
# PgBouncer reads $current, which links to kbpg's file. While PostgreSQL has other verifiers, it is a corrected copy.
# Without an answer from PostgreSQL it stays as it is, so that clients can log in during a failover.
# After it has written its file, kbpg restores the link (steps/resources/userlist.py).
#
# A certificate login uses no verifier, so hba.conf rejects the roles in $locked.
set -u
export LC_ALL=C
umask 077
configuration=$1
installed=/etc/pgbouncer/userlist.txt
current=/run/pgbouncer/userlist.txt
locked=/run/pgbouncer/locked_roles
directory=/run/pgbouncer/lookup
socket=$directory/.s.PGSQL.6432
interval=20 answer_timeout=5
# shellcheck disable=SC2016 # UNMATCHABLE_VERIFIER
unmatchable='SCRAM-SHA-256$4096:AAAAAAAAAAAAAAAAAAAAAA==$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA='

# Print the names of the roles after the auth role, quoted as they are in the file.
listed_roles() {
    sed -n '2,$s/ "[^"]*"$//p' "$directory/installed"
}

# The result is one line. Any role can set its own verifier, so one that could break the file is not accepted.
lookup_query() {
    cat << SQL
SELECT 'verifiers: ' || string_agg(coalesce(phash, '$unmatchable'), ' ' ORDER BY place) || chr(10)
  FROM regexp_split_to_table(
         rtrim(convert_from(decode('$(listed_roles | od -An -v -tx1 | tr -d ' \n')', 'hex'), 'UTF8'), chr(10)), chr(10)
       ) WITH ORDINALITY AS listed(quoted, place)
  LEFT JOIN pgbouncer.user_lookup(replace(substr(quoted, 2, length(quoted) - 2), '""', '"'), true)
    ON phash ~ '^[A-Za-z0-9+/=:\$-]+\$' AND length(phash) < 1000
SQL
}

# A new role is in hba.conf before it exists, and is listed only afterwards.
certificate_roles() {
    grep -soP '^host \S+ \K\w+(?= \S+ cert$)' /etc/pgbouncer/hba.conf | grep -Fxf <(listed_roles | tr -d '"')
}

# Unlike user_lookup, this does not require the role to have a password.
locked_query() {
    cat << SQL
SELECT 'locked roles: ' || coalesce(string_agg(DISTINCT name, ','), '') || ';' || chr(10)
  FROM unnest(string_to_array('$(certificate_roles | paste -sd ,)', ',')) AS name
 WHERE name NOT IN (SELECT rolname FROM pg_roles WHERE rolcanlogin AND coalesce(rolvaliduntil > now(), true))
SQL
}

# Print a protocol message of type $1. The body $2 may have printf's escapes.
message() {
    local length header
    length=$(($(printf %b "$2" | wc -c) + 4))
    printf -v header '\\x%02x' 0 $((length >> 16)) $((length >> 8 & 255)) $((length & 255))
    printf %s%b%b "$1" "$header" "$2"
}

# The image has no client that knows SCRAM, so a private PgBouncer logs in for this script. Unlike the one that serves
# clients, it is never paused or full.
start_lookup_pooler() {
    rm -f "$socket" "$socket.lock"
    cat > "$directory/pgbouncer.ini" << INI
%include /etc/pgbouncer/pgbouncer.ini
listen_addr =
listen_port = 6432
unix_socket_dir = $directory
auth_type = trust
auth_file = $directory/installed
$(grep fallback.ini "$configuration")
INI
    "$directory/role-lookup" "$directory/pgbouncer.ini" 2> "$directory/log" &
    pooler=$!
}

stop_lookup_pooler() {
    kill -INT "$pooler"
    sleep 1 # to disconnect without a message in PostgreSQL's log
    kill -KILL "$pooler"
    wait "$pooler"
} 2> /dev/null

# Send the query $2 to the pool $1.
send_lookup() {
    {
        message '' "\x00\x03\x00\x00user\x00pgbouncer_auth\x00database\x00$1\x00\x00"
        message Q "$2\x00"
    } | socat -t "$answer_timeout" - "UNIX-CONNECT:$socket,shut-none,retry=20,interval=0.1"
} 2> /dev/null

# Set `verifiers` from the pool $1. Fails without a complete answer.
look_up() {
    read -r -t "$answer_timeout" -a verifiers < <(
        send_lookup "$1" "$(lookup_query)" | grep -aoP -m 1 'verifiers: \KSCRAM[ -~]*$'
    ) &&
        ((${#verifiers[@]} == $(listed_roles | wc -l)))
}

write_corrected_copy() {
    head -n 1 "$directory/installed" &&
        printf '"%s"\n' "${verifiers[@]}" | paste -d ' ' <(listed_roles) -
} > "$directory/next"

# Succeeds if PgBouncer's file has changed. The answer is out of date if kbpg has written its file in the meantime.
replace_current() {
    flock 9 || return
    cmp -s "$installed" "$directory/installed" || return
    ! cmp -s "$directory/next" "$current" || return
    if cmp -s "$directory/next" "$installed"; then
        ln -sf "$installed" "$current"
    else
        mv "$directory/next" "$current"
    fi
} 9< /run/pgbouncer

# Succeeds if the answer of the pool $1 has changed the file. PgBouncer cannot parse an empty line in it.
replace_locked() {
    local answer
    [ -n "$(certificate_roles)" ] || return
    read -r -t "$answer_timeout" answer < <(
        send_lookup "$1" "$(locked_query)" | grep -aoP -m 1 'locked roles: \K[\w,]*;$'
    ) || return
    [ "$answer" != "$(cat "$locked");" ] || return
    printf %s "${answer%;}" > "$locked.new" && mv "$locked.new" "$locked"
}

reload() {
    kill -HUP 1 # the supervisor forwards it to every process
    echo "kbpg: a role's password or its permission to log in has changed: reloading PgBouncer" >&2
}

refresh() {
    local pool pooler verifiers=()
    cat "$installed" > "$directory/installed" || return
    [ -n "$(listed_roles)" ] || return
    start_lookup_pooler
    for pool in postgres postgres_ro; do # a standby site has only replicas
        look_up "$pool" || continue
        write_corrected_copy && replace_current && reload
        replace_locked "$pool" && reload
        break
    done
    stop_lookup_pooler
}

mkdir -p "$directory"
ln -sf "$(command -v pgbouncer)" "$directory/role-lookup" # so that `pidof pgbouncer` does not find it
while :; do
    refresh
    sleep "$interval"
done
