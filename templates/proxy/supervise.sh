#!/bin/bash
# shellcheck shell=bash
# Written by kbpg. Runs a service, and ends its container if it hangs: supervise.sh SOCKET REQUEST COMMAND...
#
# The service hangs if it leaves three requests in a row open for five seconds each. A busy one answers long before
# that, and one that is starting or shutting down refuses them. REQUEST may have printf's escapes. Docker starts the
# container again.
set -u
socket=$1 request=$2
shift 2
interval=5 limit=3 timed_out=124

"$@" &
service=$!
for signal in HUP INT QUIT TERM USR1 USR2; do
    # shellcheck disable=SC2064 # both values are final
    trap "kill -$signal $service" "$signal"
done

kill_if_hung() {
    local unanswered=0
    while ((unanswered < limit)); do
        printf '%b' "$request" | timeout "$interval" socat -t 60 - "$socket" > /dev/null 2>&1
        if (($? == timed_out)); then
            unanswered=$((unanswered + 1))
        else
            unanswered=0
            sleep "$interval"
        fi
    done
    kill -KILL "$service"
    echo "kbpg supervisor: killed the service, which has not responded for $((limit * interval)) s" >&2
}
kill_if_hung &

# A forwarded signal interrupts `wait`
while kill -0 "$service" 2> /dev/null; do
    wait "$service"
done
wait "$service"
