#!/bin/sh
# Creates the database at the first start, and runs PostgreSQL.
set -eu
# Debian keeps the server's programs off the PATH.
for bin in /usr/lib/postgresql/*/bin; do PATH=$bin:$PATH; done
cd "$LONGSHORE_DATA"

if [ ! -d db ]; then
    # Renamed only when it is complete, since the power may fail meanwhile.
    rm -rf new
    initdb --auth=peer --encoding=UTF8 --no-locale --no-instructions new
    echo 'CREATE TABLE sales (at timestamptz NOT NULL DEFAULT now(), item text NOT NULL)' |
        postgres --single -c exit_on_error=on -D new postgres >/dev/null
    mv new db
fi

# No process of an earlier run is left, but after a reboot another one may have its pid.
rm -f db/postmaster.pid
exec postgres -D db -c listen_addresses= -c unix_socket_directories="$PGHOST"
