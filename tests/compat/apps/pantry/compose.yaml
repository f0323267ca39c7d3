# To keep the archive small, the image has only the file /stock, and the program comes from the machine.
services:
  shelf:
    image: pantry.invalid/shelf:1
    pull_policy: never
    init: true
    command: /busybox sleep 3600
    volumes: ["/bin/busybox:/busybox:ro", "./key:/key:ro"]
