scope: pg
etcd3:
  hosts: etcd1:2379,etcd2:2379,etcd3:2379
restapi:
  listen: 0.0.0.0:8008
bootstrap:
  initdb: [data-checksums, {encoding: UTF8}]
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    # A commit returns only when a second member has it, and only that member may take over.
    synchronous_mode: true
    synchronous_mode_strict: true
    postgresql:
      use_pg_rewind: true
postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/postgres
  pgpass: /tmp/pgpass
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  parameters:
    # The commits wait for a dead synchronous replica until this timeout.
    wal_sender_timeout: 10s
    wal_receiver_timeout: 10s
  pg_hba:
    - local all all peer
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
