# Writes its secret to its data directory. One value makes it fail, until the file `repaired` exists there.
cd "$LONGSHORE_DATA"
printf '%s\n' "RECIPE=$RECIPE" "RUN=$LONGSHORE_RUN_ID" >report.new
mv report.new report
[ "$RECIPE" != burnt ] || [ -e repaired ] || exit 1
exec sleep 3600
