#!/bin/sh
# Every second, writes this node's key, reads the shared key, and prints a line.
set -u

kv=http://app/v1/kv
newline='
'

# Stores the response body in $body and the HTTP status in $status, which is 000 if there is no response.
call() {
    reply=$(curl --silent --max-time 8 --unix-socket "$LONGSHORE_SOCKET" --write-out '\n%{http_code}' "$@")
    status=${reply##*"$newline"}
    # Replace newlines, so that any stored value prints as one line.
    body=$(printf '%s' "${reply%"$newline"*}" | tr '\n' ' ')
}

# The arguments are JSON. A string without quotes or backslashes can be extracted without a JSON parser.
greeting=$(printf '%s\n' "$LONGSHORE_ARGS" | sed -n 's/.*"greeting" *: *"\([^"\\]*\)".*/\1/p')
greeting=${greeting:-hello}

stopped() {
    echo "goodbye from $LONGSHORE_NODE"
    exit 0
}
trap stopped TERM INT

while true; do
    call --request PUT --data-raw "$greeting at $(date -u '+%Y-%m-%dT%H:%M:%SZ')" "$kv/greetings/$LONGSHORE_NODE"
    written=$status
    call "$kv/shared"
    case "$written $status" in
        "200 200") echo "$greeting from $LONGSHORE_NODE: shared is '$body'" ;;
        "200 404") echo "$greeting from $LONGSHORE_NODE: nothing is shared yet" ;;
        # If the cluster is unreachable, the task reports that and keeps running.
        *) echo "$greeting from $LONGSHORE_NODE: the cluster does not answer (write $written, read $status)" ;;
    esac
    # Sleep in the background, so that a signal is handled immediately.
    sleep 1 &
    wait $!
done
