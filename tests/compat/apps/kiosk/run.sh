# Writes the worker's name and the task's socket to its data directory. Needs no control node.
cd "$LONGSHORE_DATA"
printf '%s\n' "NODE=$LONGSHORE_NODE" "SOCKET=$LONGSHORE_SOCKET" "RUN=$LONGSHORE_RUN_ID" >report.new
mv report.new report
exec sleep 3600
