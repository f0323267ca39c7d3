services:
  db:
    image: redis:7.4
    command: redis-server --dir /data --appendonly yes --protected-mode no
    restart: always
    volumes:
      - visits:/data
    healthcheck:
      test: [CMD, redis-cli, ping]
      interval: 2s

  web:
    build: ./web
    init: true
    restart: always
    depends_on:
      db:
        condition: service_healthy
    environment:
      GREETING: ${GREETING:-Hello}
      VAT: ${VAT:-19}
    ports:
      - 127.0.0.1:${PORT:-8080}:80

volumes:
  visits:
