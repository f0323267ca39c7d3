#!/bin/sh -e
# Answers with the body of the first request on this worker.
[ -e "$LONGSHORE_DATA/first-request" ] || cat >"$LONGSHORE_DATA/first-request"
cat "$LONGSHORE_DATA/first-request"
