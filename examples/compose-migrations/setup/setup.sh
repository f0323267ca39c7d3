set -eu
sql() { psql -h 127.0.0.1 -U postgres -Xq -v ON_ERROR_STOP=1 --single-transaction -f - "$@"; }
sql <<'SQL'
\getenv password DB_PASSWORD
SET log_min_error_statement = panic;
ALTER USER postgres PASSWORD :'password';
CREATE TABLE IF NOT EXISTS migrations (file text PRIMARY KEY);
SQL
for file in /setup/*.sql; do
    sql -v file="$file" -v vat="$VAT" <<'SQL'
SELECT NOT EXISTS (SELECT FROM migrations WHERE file = :'file') AS is_new \gset
\if :is_new
    \i :file
    INSERT INTO migrations VALUES (:'file');
\endif
SQL
done
