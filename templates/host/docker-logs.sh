#!/bin/sh
# Defines docker_logs, which takes the arguments of `docker logs`. It does not return, so call it in a subshell.
# A power loss can leave zero bytes in a json-file log, at which Docker stops without an error. Such a log is decoded
# here instead, and both of its streams go to standard output. A time is in RFC 3339, or a number of seconds: 60s.

log_records() {
  tail -q -n "$lines" "$log.4" "$log.3" "$log.2" "$log.1" "$log" 2>/dev/null | tail -n "$lines"
}

# A record ends with its stream and its time, which lacks trailing zeros. Quotes within the text are escaped.
decode_records() {
  LC_ALL=C awk -F'"' -v since="$since" -v until="$until" -v timestamps="$timestamps" '
    BEGIN {
      decoded["n"] = "\n"; decoded["r"] = "\r"; decoded["t"] = "\t"; decoded["\""] = "\""; decoded["\\"] = "\\"
      for (code = 1; code < 128; code++) decoded[sprintf("u%04x", code)] = sprintf("%c", code)
    }
    function unescape(text,   done, at, name) {
      while ((at = index(text, "\\"))) {
        name = substr(text, at + 1, substr(text, at + 1, 1) == "u" ? 5 : 1)
        done = done substr(text, 1, at - 1) (name in decoded ? decoded[name] : "?")
        text = substr(text, at + 1 + length(name))
      }
      return done text
    }
    $2 == "log" && NF > 12 && $(NF - 3) == "time" && $NF == "}" {
      fraction = substr($(NF - 1), 21, length($(NF - 1)) - 21)
      time = substr($(NF - 1), 1, 19) "." substr(fraction "000000000", 1, 9) "Z"
      if (time < since || (until && time > until)) next
      printf "%s%s", timestamps ? time " " : "", unescape(substr($0, 9, index($0, "\",\"stream\":\"") - 9))
    }'
}

read_log_options() {
  lines=+1 since='' until='' timestamps='' follow=''
  while [ $# -gt 1 ]; do
    case $1 in
      --tail) lines=$2 ;;
      --since) since=$(date -u --date "$(echo "$2" | sed 's/s$/ seconds ago/')" +%FT%T.%NZ) ;;
      --until) until=$(date -u --date "$2" +%FT%T.%NZ) ;;
      --timestamps) timestamps=yes ;;
      --follow) follow=yes ;;
    esac
    shift
  done
  log=$(docker inspect --format '{{.LogPath}}' "$1" 2>/dev/null)
}

docker_logs() {
  read_log_options "$@"
  if [ ! -f "$log" ] || [ "$(log_records | tr -cd '\000' | wc -c)" -eq 0 ]; then
    exec docker logs "$@"
  elif [ "$follow" ]; then
    intact=$(log_records | tr '\000' '\001' | awk '{ count++ } /\001/ { count = 0 } END { print count }')
    exec docker logs --tail "$intact" "$@"
  fi
  log_records | tr -s '\000' '\n' | decode_records
  exit
}
