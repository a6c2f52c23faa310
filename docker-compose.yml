# Five nodes in three simulated data centres (2+2+1), so a majority survives the loss of any one of them. Each data
# centre has its own network for its clients. All nodes also share the network `wan`, where members reach each other
# under names like n1.wan. Disconnect nodes from `wan` to simulate a network partition.
#
#     docker compose up --build --detach --wait         (docker-compose up --build -d with the older tool)
#     curl http://127.0.0.1:7480/v1/cluster
#     docker compose down                               (--volumes also deletes the data)
#
# This example enables neither TLS nor authentication and allows anonymous clients, so it publishes its ports on loopback
# only. Keep the 127.0.0.1 in `ports`, and store nothing secret: Docker before version 28 lets a machine in the same
# network segment route to such ports, and a web page can reach them by DNS rebinding. docs/operate/security.md shows how
# to enable TLS and authentication.
#
# On a machine without an image registry, scripts/compose-smoke shows how to build the image from local files.

x-node: &node
  image: ${QUORATE_IMAGE:-quorate:latest}
  build:
    context: .
    dockerfile: scripts/Dockerfile
  restart: unless-stopped
  # A stopping node transfers leadership and flushes; the default of 10 s would cut that short on a slow disk.
  stop_grace_period: 30s
  healthcheck:
    # bash speaks TCP itself, so the image needs no HTTP client.
    test:
      - CMD
      - bash
      - -c
      - >-
        exec 3<>/dev/tcp/127.0.0.1/7480 &&
        printf 'GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3 &&
        read -r _ status _ <&3 && [ "$$status" = 200 ]
    interval: 2s
    timeout: 5s
    retries: 5
    start_period: 30s

x-environment: &environment
  QUORATE_DATA_DIR: /var/lib/quorate
  QUORATE_CLIENT_ADDR: 0.0.0.0:7480
  # A client of a published port arrives from the network's gateway, so the node would not take it for a local one.
  QUORATE_ALLOW_ANONYMOUS: "true"
  QUORATE_PEER_ADDR: 0.0.0.0:7481
  QUORATE_INITIAL_CLUSTER: n1=n1.wan:7481,n2=n2.wan:7481,n3=n3.wan:7481,n4=n4.wan:7481,n5=n5.wan:7481

services:
  n1:
    <<: *node
    command: [serve]
    environment:
      <<: *environment
      QUORATE_NAME: n1
      QUORATE_ZONE: dc1
      QUORATE_ADVERTISE_PEER_ADDR: n1.wan:7481
      QUORATE_ADVERTISE_CLIENT_URL: http://127.0.0.1:${QUORATE_PORT_1:-7480}
    ports: ["127.0.0.1:${QUORATE_PORT_1:-7480}:7480"]
    networks:
      dc1: {}
      wan: {aliases: [n1.wan]}
    volumes: ["n1:/var/lib/quorate"]
  n2:
    <<: *node
    command: [serve]
    environment:
      <<: *environment
      QUORATE_NAME: n2
      QUORATE_ZONE: dc1
      QUORATE_ADVERTISE_PEER_ADDR: n2.wan:7481
      QUORATE_ADVERTISE_CLIENT_URL: http://127.0.0.1:${QUORATE_PORT_2:-7482}
    ports: ["127.0.0.1:${QUORATE_PORT_2:-7482}:7480"]
    networks:
      dc1: {}
      wan: {aliases: [n2.wan]}
    volumes: ["n2:/var/lib/quorate"]
  n3:
    <<: *node
    command: [serve]
    environment:
      <<: *environment
      QUORATE_NAME: n3
      QUORATE_ZONE: dc2
      QUORATE_ADVERTISE_PEER_ADDR: n3.wan:7481
      QUORATE_ADVERTISE_CLIENT_URL: http://127.0.0.1:${QUORATE_PORT_3:-7484}
    ports: ["127.0.0.1:${QUORATE_PORT_3:-7484}:7480"]
    networks:
      dc2: {}
      wan: {aliases: [n3.wan]}
    volumes: ["n3:/var/lib/quorate"]
  n4:
    <<: *node
    command: [serve]
    environment:
      <<: *environment
      QUORATE_NAME: n4
      QUORATE_ZONE: dc2
      QUORATE_ADVERTISE_PEER_ADDR: n4.wan:7481
      QUORATE_ADVERTISE_CLIENT_URL: http://127.0.0.1:${QUORATE_PORT_4:-7486}
    ports: ["127.0.0.1:${QUORATE_PORT_4:-7486}:7480"]
    networks:
      dc2: {}
      wan: {aliases: [n4.wan]}
    volumes: ["n4:/var/lib/quorate"]
  n5:
    <<: *node
    command: [serve]
    environment:
      <<: *environment
      QUORATE_NAME: n5
      QUORATE_ZONE: dc3
      QUORATE_ADVERTISE_PEER_ADDR: n5.wan:7481
      QUORATE_ADVERTISE_CLIENT_URL: http://127.0.0.1:${QUORATE_PORT_5:-7488}
    ports: ["127.0.0.1:${QUORATE_PORT_5:-7488}:7480"]
    networks:
      dc3: {}
      wan: {aliases: [n5.wan]}
    volumes: ["n5:/var/lib/quorate"]

networks:
  dc1: {}
  dc2: {}
  dc3: {}
  wan:
    # Members only: nothing outside is reached through it.
    internal: true

volumes:
  n1: {}
  n2: {}
  n3: {}
  n4: {}
  n5: {}
