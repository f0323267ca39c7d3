services:
  web:
    image: box:1
    pull_policy: never
    init: true
    restart: always
    command: sh -c 'test ! -e /orders/broken && exec sleep 3600'
    environment:
      GREETING: ${GREETING:-hello}
      VAT: ${VAT:-19}
    volumes: ["orders:/orders", "./menu.txt:/menu.txt:ro"]
volumes:
  orders:
