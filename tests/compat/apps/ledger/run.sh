#!/bin/sh -e
# Publishes its environment as the key INSTANCE/NODE. FIRST_RUN changes only if the data folder was lost.
[ -e "$LONGSHORE_DATA/first-run" ] || echo "$LONGSHORE_RUN_ID" >"$LONGSHORE_DATA/first-run"
report=$(env | grep ^LONGSHORE_ && echo "FIRST_RUN=$(cat "$LONGSHORE_DATA/first-run")" && echo "PID=$$")
mktemp -p "$LONGSHORE_DATA" >/dev/null # Fails if the folder is no longer writable.
call() { until curl -sf -o /dev/null --unix-socket "$LONGSHORE_SOCKET" "$@"; do sleep 0.5; done; }
echo "started $LONGSHORE_RUN_ID"
call -X PUT "http://app/v1/kv/$LONGSHORE_INSTANCE/$LONGSHORE_NODE" --data-binary "$report"
[ $# = 0 ] || exit "$1"
call -X POST http://app/v1/ready
exec sleep 3600
