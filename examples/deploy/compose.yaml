# A coordinator and two clients, each with a volume for what it keeps: docker compose up --build
name: p2pfl

x-node: &node
  build:
    context: ../..
    dockerfile: examples/deploy/Dockerfile
  image: p2pfl
  depends_on:
    key:
      condition: service_completed_successfully
  # 0 is done. Compose cannot tell a mistake in the command (2), which stays one, so it does not try for ever.
  restart: on-failure:20
  stop_grace_period: 30s
  read_only: true
  tmpfs:
    - /tmp
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true

services:
  # Makes the network's key, once. Between machines it is copied by a safe way instead.
  key:
    build:
      context: ../..
      dockerfile: examples/deploy/Dockerfile
    image: p2pfl
    entrypoint: ["sh", "-c", "test -f /keys/network.key || p2pfl key /keys/network.key"]
    command: []
    network_mode: none
    healthcheck:
      disable: true
    volumes:
      - keys:/keys

  coordinator:
    <<: *node
    command:
      - --course=/etc/p2pfl/course.toml
      - --topology.n=3
      - --course.server-trains # secure aggregation needs three sites
      - --listen=0.0.0.0:7700
      - --network-key=/keys/network.key
      - --name=coordinator
    volumes:
      - ../digits.toml:/etc/p2pfl/course.toml:ro
      - keys:/keys:ro
      - coordinator:/var/lib/p2pfl

  north:
    <<: *node
    command: ["--peers=coordinator:7700", "--network-key=/keys/network.key", "--name=north"]
    volumes:
      - keys:/keys:ro
      - north:/var/lib/p2pfl

  south:
    <<: *node
    command: ["--peers=coordinator:7700", "--network-key=/keys/network.key", "--name=south"]
    volumes:
      - keys:/keys:ro
      - south:/var/lib/p2pfl

volumes:
  keys:
  coordinator:
  north:
  south:
