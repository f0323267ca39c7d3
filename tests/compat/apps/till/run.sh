#!/bin/sh -e
# Writes what it was given to its data folder, also while the line is down, and then publishes that as the key INSTANCE/NODE.
call() { until curl -sf --unix-socket "$LONGSHORE_SOCKET" "$@"; do sleep 0.2; done; }
price=$(call "http://app/v1/kv/price?consistency=cached")
report=$(cat "$LONGSHORE_CONFIG/conf/till.conf" && printf '%s\n' "DB=$DB" "PRICE=$price" "RUN=$LONGSHORE_RUN_ID")
echo "$report" >"$LONGSHORE_DATA/report"
call -X PUT "http://app/v1/kv/$LONGSHORE_INSTANCE/$LONGSHORE_NODE" --data-binary "$report"
call -X POST http://app/v1/ready
exec sleep 3600
