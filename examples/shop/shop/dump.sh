#!/bin/sh
# Dumps the database, and keeps one dump for each day of the week.
set -eu
cd "$LONGSHORE_DATA"
# A missed run starts right after boot, before PostgreSQL is up. The schedule's timeout limits the wait.
until pg_isready --quiet --dbname=postgres; do sleep 1; done
pg_dump --file=new.sql postgres
file=day-$(date +%u).sql
mv new.sql "$file"
echo "wrote $LONGSHORE_DATA/$file"
