#!/bin/sh
# Runs in the container. Counts its starts in the data directory, and writes the count to a key every second.
call() { curl --silent --show-error --fail --max-time 8 --output /dev/null --unix-socket "$LONGSHORE_SOCKET" "$@"; }
trap 'echo goodbye; exit 0' TERM

starts=$(($(cat "$LONGSHORE_DATA/starts" 2>/dev/null) + 1))
echo "$starts" >"$LONGSHORE_DATA/starts"
echo "start $starts in a container on $LONGSHORE_NODE"
while true; do
    call --request PUT --data "$starts" "http://app/v1/kv/starts/$LONGSHORE_NODE" && call --request POST http://app/v1/ready
    sleep 1 &
    wait $!
done
