# Three independent servers to try the lock on:
#
#   docker compose -f examples/compose.yaml up -d
#   export LOCK_NODES=redis://127.0.0.1:7001,redis://127.0.0.1:7002,redis://127.0.0.1:7003
#   cargo run --example service
#
# Stop one of them with `docker compose -f examples/compose.yaml stop a`, and the lock keeps working.

name: redlock-fifo

x-server: &server
  image: redis:7.4-alpine
  # Locks need no persistence, and must not be evicted.
  command: ["redis-server", "--save", "", "--maxmemory-policy", "noeviction"]

services:
  a:
    <<: *server
    ports: ["127.0.0.1:7001:6379"]
  b:
    <<: *server
    ports: ["127.0.0.1:7002:6379"]
  c:
    <<: *server
    ports: ["127.0.0.1:7003:6379"]
