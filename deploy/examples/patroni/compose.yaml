# PostgreSQL on three servers, without lost commits. Applications connect to db:5432 as postgres.
# Do not add x-swarm.warm_copies: a member must never restart from an older copy of its data.
name: pg

x-common: &common
  build: .
  restart: always
  user: postgres

x-members: &members
  replicas: 3
  placement: {max_replicas_per_node: 1}

services:
  etcd:
    <<: *common
    command: etcd
    hostname: etcd{{.Task.Slot}}
    environment:
      ETCD_NAME: etcd{{.Task.Slot}}
      ETCD_DATA_DIR: /data/etcd
      ETCD_AUTO_COMPACTION_RETENTION: "1"
      ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd{{.Task.Slot}}:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd{{.Task.Slot}}:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    healthcheck: {test: "curl -fs http://127.0.0.1:2379/health", interval: 5s, start_period: 5m, start_interval: 2s}
    networks: [members]
    volumes: ["etcd:/data"]
    deploy: *members

  patroni:
    <<: *common
    command: patroni /patroni.yaml
    hostname: patroni{{.Task.Slot}}
    init: true
    stop_grace_period: 1m
    environment:
      PATRONI_NAME: patroni{{.Task.Slot}}
      PATRONI_RESTAPI_CONNECT_ADDRESS: patroni{{.Task.Slot}}:8008
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: patroni{{.Task.Slot}}:5432
      PATRONI_SUPERUSER_PASSWORD: ${POSTGRES_PASSWORD:?set it in .env}
      PATRONI_REPLICATION_PASSWORD: ${POSTGRES_PASSWORD}
    healthcheck: {test: "curl -fs http://127.0.0.1:8008/readiness", interval: 5s, start_period: 1h, start_interval: 2s}
    configs: [patroni.yaml]
    networks: [members]
    volumes: ["postgres:/data"]
    deploy:
      <<: *members
      # The primary needs this time to choose another synchronous replica.
      update_config: {delay: 10s}

  db:
    <<: *common
    command: haproxy -W -f /haproxy.cfg
    configs: [haproxy.cfg]
    networks: [default, members]
    deploy: {replicas: 2}

configs:
  patroni.yaml: {file: patroni.yaml}
  haproxy.cfg: {file: haproxy.cfg}

networks:
  # etcd and Patroni's API have no passwords, so applications stay out of this network.
  members:

volumes:
  etcd: {name: "${COMPOSE_PROJECT_NAME}_etcd-{{.Task.Slot}}"}
  postgres: {name: "${COMPOSE_PROJECT_NAME}_postgres-{{.Task.Slot}}"}
