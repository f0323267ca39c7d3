#!/bin/sh
# Scrapes this machine, and sends the samples to head office.
#
# Unsent samples survive two truncations of the write-ahead log, so their frequency bounds the outage.
# Prometheus 3 needs --agent instead of --enable-feature=agent.
exec prometheus --enable-feature=agent --config.file="$LONGSHORE_CONFIG/agent.yml" --web.listen-address=127.0.0.1:9091 \
    --storage.agent.path="$LONGSHORE_DATA" --storage.agent.wal-truncate-frequency=1d --storage.agent.retention.max-time=2d
