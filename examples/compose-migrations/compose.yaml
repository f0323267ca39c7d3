services:
  db:
    image: postgres:16
    restart: always
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes:
      - pg:/var/lib/postgresql/data
    healthcheck:
      test: pg_isready -h 127.0.0.1
      interval: 2s
      start_period: 2m

  # PostgreSQL's image trusts connections from its own network namespace, so this needs no old password.
  setup:
    image: postgres:16
    restart: "no"
    network_mode: service:db
    depends_on:
      db:
        condition: service_healthy
    environment:
      DB_PASSWORD: ${DB_PASSWORD}
      VAT: ${VAT}
    command: sh /setup/setup.sh
    volumes:
      - ./setup:/setup:ro

  # Stands for your app.
  till:
    image: postgres:16
    init: true
    restart: always
    depends_on:
      setup:
        condition: service_completed_successfully
    environment:
      PGHOST: db
      PGUSER: postgres
      PGPASSWORD: ${DB_PASSWORD}
    command: sleep 1000d

volumes:
  pg:
