# A cluster on one machine. Start it with `docker compose up --build` or `podman compose up --build`. It uses
# no TLS, so its port is published only on the loopback interface. Run commands in the `heddle` service:
#   docker compose run --rm heddle record builtin --name guest
#   docker compose run --rm heddle replay guest --spans 4
name: heddle
x-component: &component
  image: heddle
  build: {context: ., dockerfile: Containerfile}
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
x-environment: &environment
  HEDDLE_CLUSTER: http://coordinator:7400

services:
  store-0:
    <<: *component
    command: [serve, storage, --id=store-0, --dir=/var/lib/heddle/store, "--listen=0.0.0.0:7401", "--peer=1=http://store-0:7401", "--peer=2=http://store-1:7401", "--peer=3=http://store-2:7401"]
    volumes: ["store-0:/var/lib/heddle"]
  store-1:
    <<: *component
    command: [serve, storage, --id=store-1, --dir=/var/lib/heddle/store, "--listen=0.0.0.0:7401", "--peer=1=http://store-0:7401", "--peer=2=http://store-1:7401", "--peer=3=http://store-2:7401"]
    volumes: ["store-1:/var/lib/heddle"]
  store-2:
    <<: *component
    command: [serve, storage, --id=store-2, --dir=/var/lib/heddle/store, "--listen=0.0.0.0:7401", "--peer=1=http://store-0:7401", "--peer=2=http://store-1:7401", "--peer=3=http://store-2:7401"]
    volumes: ["store-2:/var/lib/heddle"]
  coordinator:
    <<: *component
    command: [serve, coordinator, "--listen=0.0.0.0:7400", "--replica=http://store-0:7401", "--replica=http://store-1:7401", "--replica=http://store-2:7401"]
    ports: ["127.0.0.1:7400:7400"]
  node:
    <<: *component
    command: [serve, node, --name=node, --slots=2, "--listen=0.0.0.0:7402", "--advertise=http://node:7402", "--coordinator=http://coordinator:7400", "--replica=http://store-0:7401", "--replica=http://store-1:7401", "--replica=http://store-2:7401"]
  heddle:
    <<: *component
    profiles: [commands]
    restart: "no"
    environment: *environment

volumes: {store-0: {}, store-1: {}, store-2: {}}
