services:
  web:
    image: stack.invalid/web:1
    environment:
      BANNER: ${BANNER}
    ports: ["8080:80"]
    depends_on: [db]
  db:
    image: stack.invalid/db:1
    restart: always
    volumes: ["data:/var/lib/db"]
volumes:
  data:
