set -eu
for bin in /usr/lib/postgresql/*/bin; do PATH=$bin:$PATH; done
cd "$LONGSHORE_DATA"
if [ ! -d db ]; then
    rm -rf new
    initdb --username=shop --auth-local=peer --auth-host=scram-sha-256 new
    mv new db
fi
rm -f db/postmaster.pid
# At every start, so that `secret put` changes the password.
postgres --single -c exit_on_error=on -c log_min_error_statement=panic -D db postgres <<SQL
DO \$\$ BEGIN EXECUTE format('ALTER USER shop PASSWORD %L', convert_from(decode('$PASSWORD', 'base64'), 'UTF8')); END \$\$
SQL
exec postgres -D db -c listen_addresses="$PGHOST" -c unix_socket_directories=
