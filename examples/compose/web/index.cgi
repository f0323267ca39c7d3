#!/bin/sh
visits=$(printf 'INCR visits\r\nQUIT\r\n' | nc db 6379 | head -n 1 | tr -d ':\r')
printf 'Content-Type: text/plain\r\n\r\n%s, visitor %s. VAT is %s%%.\n' "$GREETING" "$visits" "$VAT"
