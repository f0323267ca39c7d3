# Writes the labels that its templates have read to its data directory. Needs no control node.
cd "$LONGSHORE_DATA"
printf '%s\n' "$(cat "$LONGSHORE_CONFIG/sign.txt")" "VAT=$VAT" "RUN=$LONGSHORE_RUN_ID" >report.new
mv report.new report
exec sleep 3600
