services:
  till:
    image: node:26-alpine
    command: node /app/till.mjs
    init: true
    restart: always
    environment:
      LONGSHORE_SOCKET: /run/longshore/app.sock
    volumes:
      - .:/app:ro
      # The socket's directory, in which a restarted worker creates a new socket.
      - ${LONGSHORE_SOCKET}/..:/run/longshore:ro
    ports:
      - 127.0.0.1:${PORT:-8080}:80
