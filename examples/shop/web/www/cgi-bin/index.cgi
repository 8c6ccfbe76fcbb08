#!/bin/sh
# Counts the visit in Redis, and says which replica has answered.
visits=$(printf 'INCR visits\r\nQUIT\r\n' | busybox nc -w 5 redis 6379 | busybox sed -n 's/^:\([0-9]*\).*/\1/p')

if [ -z "$visits" ]; then
    printf 'Status: 503 Service Unavailable\nContent-Type: text/plain\n\nRedis does not respond.\n'
    exit
fi
printf 'Content-Type: text/plain\n\n%s! This is visit %s, served by %s.\n' "$GREETING" "$visits" "$(hostname)"
