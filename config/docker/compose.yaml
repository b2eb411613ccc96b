# Three nodes and two workers on one machine, for evaluation. The cluster survives the failure of a container,
# but not of the machine.
#
#     quorate cluster keygen config/docker
#     chmod a+r config/docker/{cluster_secret,admin.key,worker.key}     # the containers run as another user
#     docker compose -f config/docker/compose.yaml -f config/docker/recommended.yaml up --build --detach
#     quorate submit simulate --wait --nodes http://127.0.0.1:8001 --key-file config/docker/admin.key
#
# docs/run/compose.md has exercises, backups and the profile `monitoring`.

x-node: &node
  image: quorate
  command: ["node"]
  restart: always
  stop_grace_period: 10s
  secrets: [cluster_secret, admin_key, worker_key]
  healthcheck:
    test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/readyz', timeout=3)"]
    interval: 30s
    start_period: 30s

x-settings: &settings
  QUORATE_PEERS: n1:7001,n2:7001,n3:7001
  QUORATE_LISTEN: 0.0.0.0:7001
  QUORATE_HTTP: 0.0.0.0:8000
  QUORATE_CLUSTER_SECRET_FILE: /run/secrets/cluster_secret
  QUORATE_ACCESS_KEY_FILE: /run/secrets/admin_key
  QUORATE_WORKER_KEY_FILE: /run/secrets/worker_key

services:
  n1:
    <<: *node
    # All services run this image. Docker can fail if several of them build the same tag.
    build:
      context: ../..
      dockerfile: config/docker/Dockerfile
    environment: {<<: *settings, QUORATE_ADVERTISE: "n1:7001", QUORATE_ADVERTISE_HTTP: "n1:8000"}
    ports: ["127.0.0.1:8001:8000"]
    volumes: ["n1:/data"]
  n2:
    <<: *node
    environment: {<<: *settings, QUORATE_ADVERTISE: "n2:7001", QUORATE_ADVERTISE_HTTP: "n2:8000"}
    ports: ["127.0.0.1:8002:8000"]
    volumes: ["n2:/data"]
  n3:
    <<: *node
    environment: {<<: *settings, QUORATE_ADVERTISE: "n3:7001", QUORATE_ADVERTISE_HTTP: "n3:8000"}
    ports: ["127.0.0.1:8003:8000"]
    volumes: ["n3:/data"]

  # To run your own tasks, use an image that contains them and the command `worker tasks:app`.
  worker:
    image: quorate
    command: ["worker", "--grace-seconds", "600"]
    environment: {QUORATE_NODES: "http://n1:8000,http://n2:8000,http://n3:8000", QUORATE_KEY_FILE: /run/secrets/worker_key}
    secrets: [worker_key]
    restart: on-failure
    stop_grace_period: 605s # The jobs' grace period, plus 5 s to hand back unfinished jobs.
    deploy: {replicas: 2}

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v2.53.5
    restart: always
    secrets: [viewer_key]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/quorate.rules.yml:/etc/prometheus/quorate.rules.yml:ro
      - prometheus:/prometheus

  grafana:
    profiles: [monitoring]
    image: grafana/grafana:11.6.0
    restart: always
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./monitoring/datasource.yaml:/etc/grafana/provisioning/datasources/quorate.yaml:ro
      - ./monitoring/dashboards.yaml:/etc/grafana/provisioning/dashboards/quorate.yaml:ro
      - ../grafana:/etc/grafana/dashboards:ro
      - grafana:/var/lib/grafana

secrets:
  cluster_secret: {file: cluster_secret}
  admin_key: {file: admin.key}
  worker_key: {file: worker.key}
  viewer_key: {file: viewer_key}  # only for the profile `monitoring`

volumes: {n1: {}, n2: {}, n3: {}, prometheus: {}, grafana: {}}
