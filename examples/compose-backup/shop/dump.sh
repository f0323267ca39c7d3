# Dumps the database every six hours. While the dump is imported, it keeps a file that fails the health check of `db`.
set -eu
while true; do
    {
        printf '%s\n' '\! touch "$PGDATA/importing"'
        pg_dump --no-owner --no-privileges
        printf '%s\n' '\! rm "$PGDATA/importing"'
    } >/dumps/new
    # The rename is atomic, so a backup never reads half a dump.
    mv /dumps/new /dumps/dump.sql
    sleep 21600
done
