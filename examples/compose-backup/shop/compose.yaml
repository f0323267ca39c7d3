services:
  db:
    image: postgres:16
    restart: always
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes:
      - pg:/var/lib/postgresql/data
      # The image imports the dump when it creates the database, which is how a restore ends.
      - dumps:/docker-entrypoint-initdb.d:ro
    healthcheck:
      # The image does not repeat an import that has failed, and would serve half a database.
      test: test ! -e $$PGDATA/importing && pg_isready -h 127.0.0.1
      interval: 2s
      start_period: 30m

  # Stands for your app, which keeps its uploads in a volume.
  web:
    image: busybox:1.37
    init: true
    restart: always
    command: httpd -f -h /uploads
    volumes:
      - uploads:/uploads

  # If pg_dump fails, the service exits, and `longshore status` names it.
  dump:
    image: postgres:16
    init: true
    restart: always
    depends_on:
      db:
        condition: service_healthy
    environment:
      PGHOST: db
      PGUSER: postgres
      PGPASSWORD: ${DB_PASSWORD}
    command: sh /dump.sh
    volumes:
      - ./dump.sh:/dump.sh:ro
      - dumps:/dumps

volumes:
  pg:
  dumps:
  uploads:
