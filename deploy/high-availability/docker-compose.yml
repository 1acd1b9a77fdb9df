# Runs two coordinators on PostgreSQL and SeaweedFS, and three workers. One coordinator leads, and the other takes over
# if it fails. Certificates, passwords and join tokens are created on the first start. From the repository root:
#   export COMPOSE_FILE=deploy/high-availability/docker-compose.yml
#   docker compose up -d --build
#   docker compose exec coordinator-a starling health coordinator-a:7082,coordinator-b:7082    # shows the leader
#   docker compose exec coordinator-a starling run submit /etc/starling/run.toml --watch
#   docker compose down -v                                                                     # deletes all data
#
# Only the leader serves the dashboard. `exec coordinator-a starling login --web` prints a link to it.
x-starling: &starling
  image: starling
  # The image is built locally and never pulled from a registry.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: { driver: json-file, options: { max-size: "10m", max-file: "3" } }
  networks: [federation]

x-operator: &operator
  STARLING_IDENTITY: /ca/operator.pem
  STARLING_COORDINATOR: &coordinators "https://coordinator-a:7077,https://coordinator-b:7077"

x-coordinator: &coordinator
  <<: *starling
  command: ["coordinator", "--config", "/etc/starling/coordinator.toml"]
  depends_on:
    postgres: { condition: service_healthy }
    seaweedfs: { condition: service_healthy }
  restart: unless-stopped
  stop_grace_period: 15s
  environment: *operator
  networks: [federation, store]
  volumes:
    - ./coordinator.toml:/etc/starling/coordinator.toml:ro
    - ../samples/run-digits.toml:/etc/starling/run.toml:ro
    - ca:/ca:ro
    - passwords:/passwords:ro
    # An anonymous volume, because it holds only a cache.
    - /var/lib/starling
  # A standby is healthy too.
  healthcheck:
    test: ["CMD", "starling", "health", "127.0.0.1:7082", "--service", "liveness"]
    interval: 5s
    timeout: 5s
    start_period: 30s

x-store: &store
  depends_on: { passwords: { condition: service_completed_successfully } }
  restart: unless-stopped
  logging: { driver: json-file, options: { max-size: "10m", max-file: "3" } }
  networks: [store]

services:
  # Creates the certificate authority on the first start, and an operator certificate that is valid for a year.
  authority:
    <<: *starling
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
      args:
        PROFILE: "${STARLING_PROFILE:-quick}"
        BINARIES: "${STARLING_BINARIES:-starling}"
        FEATURES: connectors
    entrypoint:
      - sh
      - -ec
      - |
        test -s authority.pem || starling ca init --dir .
        find . -name operator.pem -mtime +300 -delete
        test -s operator.pem || starling ca operator --dir . --name admin --to operator.pem
    volumes: ["ca:/var/lib/starling"]

  passwords:
    <<: *starling
    entrypoint:
      - sh
      - -ec
      - |
        for name in postgres s3; do
          test -s "$$name" || od -An -N24 -tx1 /dev/urandom | tr -d ' \n' > "$$name"
        done
        printf '{"identities": [{"name": "starling", "actions": ["Read", "Write", "List"],
          "credentials": [{"accessKey": "starling", "secretKey": "%s"}]}]}' "$$(cat s3)" > s3.json
    depends_on: { authority: { condition: service_completed_successfully } }
    volumes: ["passwords:/var/lib/starling"]

  postgres:
    <<: *store
    image: "${STARLING_POSTGRES_IMAGE:-postgres:15-bookworm}"
    environment: { POSTGRES_USER: starling, POSTGRES_PASSWORD_FILE: /passwords/postgres }
    volumes: ["passwords:/passwords:ro", "postgres:/var/lib/postgresql/data"]
    healthcheck: { test: "pg_isready -h 127.0.0.1 -U starling", interval: 5s, timeout: 5s, start_period: 60s }

  # Only the S3 gateway listens on the network, because SeaweedFS's other servers do not authenticate their clients.
  seaweedfs:
    <<: *store
    image: "${STARLING_SEAWEEDFS_IMAGE:-chrislusf/seaweedfs:4.18}"
    entrypoint:
      - sh
      - -ec
      - |
        rm -f /tmp/ready
        admin() { echo "$$1" | weed shell -master=127.0.0.1:9333 -filer=127.0.0.1:8888; }
        # Creates the bucket, and makes each write to it durable before it is acknowledged.
        {
          until admin s3.bucket.list | grep -q starling; do admin 's3.bucket.create -name starling' || true; sleep 1; done
          until admin fs.configure | grep -q 'fsync.*true'; do
            admin 'fs.configure -locationPrefix=/buckets/starling/ -fsync -apply' || true; sleep 1
          done
          touch /tmp/ready
        } &
        exec weed server -dir=/data -ip=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=256 -volume.max=0 \
          -volume.preStopSeconds=0 -s3 -s3.ip.bind=0.0.0.0 -s3.port.iceberg=0 -s3.config=/passwords/s3.json
    volumes: ["passwords:/passwords:ro", "seaweedfs:/data"]
    healthcheck: { test: "test -e /tmp/ready", interval: 2s, timeout: 5s, start_period: 120s }

  coordinator-a:
    <<: *coordinator
    environment:
      <<: *operator
      STARLING__DASHBOARD__PUBLIC_URL: "http://127.0.0.1:${STARLING_PAGE_PORT:-8080}/"
    ports: ["127.0.0.1:${STARLING_PORT:-7077}:7077", "127.0.0.1:${STARLING_PAGE_PORT:-8080}:8080"]

  coordinator-b:
    <<: *coordinator
    environment:
      <<: *operator
      STARLING__DASHBOARD__PUBLIC_URL: "http://127.0.0.1:${STARLING_PAGE_PORT_B:-8081}/"
    ports: ["127.0.0.1:${STARLING_PORT_B:-7078}:7077", "127.0.0.1:${STARLING_PAGE_PORT_B:-8081}:8080"]

  # Creates one join token for all workers, valid for 30 days. `up` replaces it once it is about to expire.
  token:
    <<: *starling
    entrypoint:
      - sh
      - -ec
      - |
        find . -name token -mtime +28 -delete
        test -s token || { starling token create --uses 32 --name 'worker-*' --valid 30d > new; mv new token; }
    depends_on: { coordinator-a: { condition: service_healthy }, coordinator-b: { condition: service_healthy } }
    environment: *operator
    volumes: ["ca:/ca:ro", "token:/var/lib/starling"]

  # Each replica takes the first free slot on the shared volume and holds its lock while it runs. Names, identities and
  # state therefore survive `down` and `up`.
  worker:
    <<: *starling
    entrypoint:
      - bash
      - -ec
      - |
        for n in $$(seq 0 31); do
          mkdir -p "$$n"; exec 9> "$$n.taken"
          if flock -n 9; then
            export STARLING__SHARD__INDEX="$$n"
            exec starling worker --config /etc/starling/worker.toml --name "worker-$$n" --state-dir "$$PWD/$$n"
          fi
        done
        echo "all 32 slots are taken: scale to fewer workers"; exit 1
    depends_on: { token: { condition: service_completed_successfully } }
    restart: unless-stopped
    stop_grace_period: 15s
    scale: 3
    environment: { STARLING__COORDINATOR: *coordinators }
    volumes: ["../compose/worker.toml:/etc/starling/worker.toml:ro", "token:/token:ro", "workers:/var/lib/starling"]
    healthcheck: { test: ["CMD", "starling", "health", "127.0.0.1:7081"], interval: 5s, timeout: 5s, start_period: 60s }

networks:
  federation:
  # Workers cannot reach the stores, and the stores cannot reach the internet.
  store: { internal: true }

volumes:
  ca:
  passwords:
  postgres:
  seaweedfs:
  token:
  workers:
