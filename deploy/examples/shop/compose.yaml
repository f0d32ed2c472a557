# A shop: log in, order, and a worker ships. `swarmctl up` in this directory runs it on a cluster.
name: shop

services:
  web:
    build: &app web
    image: shop/app
    environment: &settings
      DATABASE: host=db user=shop dbname=shop
      CACHE: cache
    secrets: [database-password, session-key]
    depends_on:
      migrate: {condition: service_completed_successfully}
      cache: {condition: service_healthy}
    healthcheck:
      test: [CMD, python3, -c, "from urllib.request import urlopen; urlopen('http://127.0.0.1:8000/health')"]
    deploy: {replicas: 3}
    # Every node serves this host over HTTPS. The cluster obtains and renews the certificate.
    x-swarm:
      routes:
        - {host: "${SHOP_HOST:-shop.localhost}", port: 8000}

  worker:
    build: *app
    image: shop/app
    command: [python3, worker.py]
    environment: *settings
    secrets: [database-password]
    depends_on:
      migrate: {condition: service_completed_successfully}
      cache: {condition: service_healthy}

  # Runs to its end before anything asks the database.
  migrate:
    build: *app
    image: shop/app
    command: [python3, migrate.py]
    environment: *settings
    secrets: [database-password]
    depends_on:
      db: {condition: service_healthy}

  db:
    build: &database db
    image: shop/db
    volumes: ["database:/var/lib/postgresql"]
    secrets: [database-password]
    healthcheck:
      test: [CMD, pg_isready, -q, -h, 127.0.0.1, -U, shop]
    # PostgreSQL waits for its clients unless it is told not to.
    stop_signal: SIGINT
    stop_grace_period: 1m

  cache:
    build: cache
    healthcheck:
      test: [CMD, redis-cli, ping]

  # Every night at three. Older copies than a week go.
  backup:
    build: *database
    image: shop/db
    command: [/backup.sh]
    volumes: ["backups:/backups"]
    secrets: [database-password]
    deploy: {mode: replicated-job}
    x-swarm:
      schedule: {cron: "0 3 * * *", time_zone: Europe/Berlin}

volumes:
  database:
  backups:

# From .env here; in earnest from the environment of whoever deploys.
secrets:
  database-password: {environment: DATABASE_PASSWORD}
  session-key: {environment: SESSION_KEY}
