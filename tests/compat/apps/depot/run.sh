# Writes its inputs and the service's response to its data directory. Needs no control node.
echo "started $LONGSHORE_RUN_ID"
[ "$FAILS_ON" != "$LONGSHORE_NODE" ] || exit 1
call() { until curl -sf "$@"; do sleep 0.2; done; }
stock=$(call "http://$LONGSHORE_SERVICE_STOCK/stock")
cd "$LONGSHORE_DATA"
printf '%s\n' "STOCK=$stock" "ADDRESS=$LONGSHORE_SERVICE_STOCK" "BANNER=$BANNER" "LOGIN=$LOGIN" \
    "VERSION=$LONGSHORE_VERSION" "SOCKET=$LONGSHORE_SOCKET" "RUN=$LONGSHORE_RUN_ID" >report.new
mv report.new report
call --unix-socket "$LONGSHORE_SOCKET" -X POST http://app/v1/ready
exec sleep 3600
