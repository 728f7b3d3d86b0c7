#!/bin/sh
# In HAProxy's container: start a new worker, and pass it the server states. Without them, it considers all servers up
# until its first health checks, and makes writes wait.
# Arguments: the directory with HAProxy's sockets, its configuration file, and one of these modes.
#   duplicate   A TLS change begins, and each server gets a duplicate, NAME.old, that is checked in the old mode.
#   when-ready  If servers have such duplicates, reload only once the primary is up in the new mode.
#   now         Reload regardless.
# Prints the master's reply: Success=1 once the new worker runs, or why it kept the old one. No output: not ready yet.
sockets=$1 configuration=$2 mode=$3

# The columns are in HAProxy's management guide, under "show servers state".
# 2: backend, 4: server name, 5: address, 6: operational state, where 2 means up.
save_states() {
  echo "show servers state" | socat -t 2 - ./admin.sock >servers.state
}

# A worker looks up states by name, so a renamed db host is found by its address and gets its new name.
rename_servers() {
  awk '
    NR == FNR {
      if ($1 == "server") {
        split($3, endpoint, ":")
        gsub(/\047/, "", $2)
        if ($2 !~ /\.old$/) name[endpoint[1]] = $2
      }
      next
    }
    $5 in name {
      suffix = $4 ~ /\.old$/ ? ".old" : ""
      $4 = name[$5] suffix
    }
    { print }
  ' "$configuration" servers.state >servers.named && mv servers.named servers.state
}

duplicate_states() {
  sed -i -E 's/^([0-9]+ [^ ]+ [0-9]+ [^ ]+)( .*)$/&\n\1.old\2/' servers.state
}

# A reload that removes the duplicates would then leave no server up.
needs_duplicates() {
  awk '
    $2 == "primary" && $4 ~ /\.old$/ { has_duplicates = 1 }
    $2 == "primary" && $4 !~ /\.old$/ && $6 == 2 { is_up = 1 }
    END { exit !(has_duplicates && !is_up) }
  ' servers.state
}

cd "$sockets" || exit
save_states
rename_servers
if [ "$mode" = duplicate ]; then
  duplicate_states
elif [ "$mode" = when-ready ] && needs_duplicates; then
  rm servers.state
  exit
fi
echo reload | socat -t 15 - ./master.sock
rm -f servers.state
