# Three nodes of the store, two beats, two workers and the web UI, on one machine with Docker 26 or newer. In this folder:
#   docker compose run --build --rm init      # once: builds the image, and writes certificates, users and settings
#   docker compose up
# The web UI is on http://127.0.0.1:8000, and `docker compose exec web cat /etc/jobguard/web-token` prints its token. Kill what
# you like, and see there what happens to the digest. A cron job can raise the alarm, because this fails if a job has a problem:
#   docker compose exec web jobguard status
# On several machines, give each node of the store its own one.

x-image: &image
  image: jobguard
  pull_policy: never    # only init builds it, because several builds of one tag can collide
  restart: always

# Each service sees only its own config folder.
x-folder: &folder {type: volume, source: cluster, target: /etc/jobguard, read_only: true}

x-node: &node
  <<: *image
  command: jobguard store --config-dir /etc/jobguard --data-dir /data/node
  stop_grace_period: 20s

x-app: &app
  <<: *image
  volumes: ["../plain:/app:ro", {<<: *folder, volume: {subpath: app, nocopy: true}}]
  working_dir: /app
  environment:
    JOBGUARD_CONFIG_DIR: /etc/jobguard
    REDIS_URL: redis://redis:6379/0
    OUTBOX: /tmp/outbox.db
  depends_on: [redis, store1, store2, store3]

services:
  init:
    image: jobguard
    build: {context: ../.., dockerfile: examples/deploy/Containerfile}
    profiles: [setup]
    command: jobguard cluster init store1 store2 store3 --out /data
    volumes: ["cluster:/data"]

  store1:
    <<: *node
    volumes: ["store1:/data", {<<: *folder, volume: {subpath: store1, nocopy: true}}]
  store2:
    <<: *node
    volumes: ["store2:/data", {<<: *folder, volume: {subpath: store2, nocopy: true}}]
  store3:
    <<: *node
    volumes: ["store3:/data", {<<: *folder, volume: {subpath: store3, nocopy: true}}]

  redis:
    image: valkey/valkey:8
    restart: always

  beat:
    <<: *app
    command: celery -A proj beat --schedule /tmp/beat --loglevel INFO
    deploy: {replicas: 2}
  worker:
    <<: *app
    command: celery -A proj worker --loglevel INFO
    stop_grace_period: 10m    # as long as your tasks may need to end, and at least 30 s
    deploy: {replicas: 2}
  web:
    <<: *app
    command: jobguard web --bind 0.0.0.0:8000
    ports: ["127.0.0.1:8000:8000"]

volumes: {cluster: , store1: , store2: , store3: }
