# Builds two images from `box:1` and the files of Debian's packages. `postgres:test` has no entry point. `postgres:16`
# stands in for the official image: it creates its database at the first start, and imports the files for that.
pg=$(ls -d /usr/lib/postgresql/* | tail -1)
cd root
mkdir -p etc var/lib/pg var/lib/postgresql/data var/run/postgresql
printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n' > etc/passwd
programs=$(for name in postgres initdb psql pg_ctl pg_dump pg_isready; do echo "$pg/bin/$name"; done)
cp -a --parents $programs "$pg/lib/plpgsql.so" "$pg/lib/dict_snowball.so" /usr/share/postgresql /usr/share/zoneinfo .
ldd $programs | grep -o '/[^ ]* (' | cut -d' ' -f1 | sort -u | xargs cp --parents --dereference -t .
cat > bin/entry <<'END'
#!/bin/sh -e
[ "$1" = postgres ] || exec "$@"
[ "$(id -u)" != 0 ] || { chown 999:999 "$PGDATA"; exec start-stop-daemon -S -c 999:999 -x /bin/entry -- postgres; }
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    initdb -A trust -N --no-locale
    method=${POSTGRES_PASSWORD:+scram-sha-256}
    echo host all all all "${method:-trust}" >> "$PGDATA/pg_hba.conf"
    pg_ctl start -o "-h ''"
    echo "ALTER USER postgres PASSWORD :'password'" | psql -v password="${POSTGRES_PASSWORD:-}"
    for file in /docker-entrypoint-initdb.d/*.sql; do [ ! -e "$file" ] || psql -v ON_ERROR_STOP=1 -f "$file"; done
    pg_ctl stop
fi
exec postgres -h '*'
END
chmod -R a+rX .
chmod 755 bin/entry
chmod 1777 tmp var/run/postgresql
chown 999:999 var/lib/pg
tar -c . | docker import -c "ENV PATH=/bin:$pg/bin PGDATA=/var/lib/pg/data PGUSER=postgres" -c 'USER 999:999' - postgres:test
container=$(docker create -u 0 --stop-signal INT postgres:test postgres)
docker commit -c 'ENV PGDATA=/var/lib/postgresql/data' -c 'ENTRYPOINT ["entry"]' -c 'CMD ["postgres"]' "$container" postgres:16
docker rm "$container"
