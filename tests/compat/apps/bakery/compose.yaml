services:
  web:
    image: box:1
    pull_policy: never
    init: true
    restart: always
    command: sh -c 'test ! -e /orders/broken && exec sleep 3600'
    environment:
      VAT: ${VAT:-19}
    volumes: ["orders:/orders", "./recipe.txt:/recipe.txt:ro"]
volumes:
  orders:
