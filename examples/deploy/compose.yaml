# Three peers that run a script, each with a volume for what it keeps: docker compose up --build
name: p2pfl

x-node: &node
  build:
    context: ../..
    dockerfile: examples/deploy/Dockerfile
  image: p2pfl
  depends_on:
    key:
      condition: service_completed_successfully
  # Compose's own `restart` would also repeat the code 2: a mistake, or a script whose run has finished.
  entrypoint:
    - sh
    - -c
    - |
      trap 'kill $$!; wait; exit 143' TERM
      for attempt in $$(seq 20); do
        "$$@" & wait $$!
        code=$$?
        case $$code in 0|2) break;; esac
        sleep 5 & wait $$!
      done
      exit $$code
    - sh
    - p2pfl
    - node
    - --log=json
    - --metrics-listen=0.0.0.0:9400
    - --listen=0.0.0.0:7700
    - --peers=north:7700
    - --peers=south:7700
    - --peers=east:7700
    - --network-key=/keys/network.key
  stop_grace_period: 30s
  read_only: true
  tmpfs:
    - /tmp
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true

services:
  # Makes the network's key, once. Between real hosts, copy it by a safe way instead.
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

  north:
    <<: *node
    command: [--name=north, /etc/p2pfl/train.py]
    volumes:
      - ../train.py:/etc/p2pfl/train.py:ro
      - keys:/keys:ro
      - north:/var/lib/p2pfl

  south:
    <<: *node
    command: [--name=south, /etc/p2pfl/train.py]
    volumes:
      - ../train.py:/etc/p2pfl/train.py:ro
      - keys:/keys:ro
      - south:/var/lib/p2pfl

  east:
    <<: *node
    command: [--name=east, /etc/p2pfl/train.py]
    volumes:
      - ../train.py:/etc/p2pfl/train.py:ro
      - keys:/keys:ro
      - east:/var/lib/p2pfl

volumes:
  keys:
  north:
  south:
  east:
