#!/bin/sh
# Creates the database on the first start, and runs PostgreSQL.
set -eu
# Debian does not put the server's executables on the PATH.
for bin in /usr/lib/postgresql/*/bin; do PATH=$bin:$PATH; done
cd "$LONGSHORE_DATA"

if [ ! -d db ]; then
    # Rename the directory only when it is complete, in case of a power failure.
    rm -rf new
    initdb --auth=peer --encoding=UTF8 --no-locale --no-instructions new
    echo 'CREATE TABLE sales (at timestamptz NOT NULL DEFAULT now(), item text NOT NULL)' |
        postgres --single -c exit_on_error=on -D new postgres >/dev/null
    mv new db
fi

# No process from an earlier run remains, but after a reboot an unrelated process may have the recorded pid.
rm -f db/postmaster.pid
exec postgres -D db -c listen_addresses= -c unix_socket_directories="$PGHOST"
