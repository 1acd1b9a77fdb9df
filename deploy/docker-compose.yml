# Runs a coordinator and three workers on this machine, with TLS. Certificates and join tokens are created on the first
# start. Run all commands from the repository root.
#
# Start the federation, train a model and copy it to the host:
#   docker compose -f deploy/docker-compose.yml up -d
#   docker compose -f deploy/docker-compose.yml exec coordinator starling login --web    # a link to the dashboard
#   docker compose -f deploy/docker-compose.yml exec coordinator starling run submit /etc/starling/run.toml --watch
#   docker compose -f deploy/docker-compose.yml exec coordinator starling run export digits --to model.safetensors
#   docker compose -f deploy/docker-compose.yml exec -T coordinator cat model.safetensors > model.safetensors
#
# Submit your own run file:
#   docker compose -f deploy/docker-compose.yml exec -T coordinator starling run submit /dev/stdin < my-run.toml
# Add workers, up to 32:
#   docker compose -f deploy/docker-compose.yml up -d --scale worker=5
# Stop the federation and delete all its data, including the models:
#   docker compose -f deploy/docker-compose.yml down -v
#
# Optional overrides for a second -f: compose/monitoring.yml (Prometheus and Grafana) and compose/gpu.yml.
x-starling: &starling
  image: starling
  # The image is built locally and never pulled from a registry.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: { driver: json-file, options: { max-size: "10m", max-file: "3" } }
  networks: [federation]

services:
  # Creates the certificate authority on the first start, and an operator certificate that is valid for a year.
  authority:
    <<: *starling
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      args:
        PROFILE: "${STARLING_PROFILE:-quick}"
        BINARIES: "${STARLING_BINARIES:-starling}"
        FEATURES: "${STARLING_FEATURES:-}"
    entrypoint:
      - sh
      - -ec
      - |
        test -s authority.pem || starling ca init --dir .
        find . -name operator.pem -mtime +300 -delete
        test -s operator.pem || starling ca operator --dir . --name admin --to operator.pem
    volumes: ["ca:/var/lib/starling"]

  coordinator:
    <<: *starling
    command: ["coordinator", "--config", "/etc/starling/coordinator.toml"]
    depends_on: { authority: { condition: service_completed_successfully } }
    restart: unless-stopped
    stop_grace_period: 15s
    # The identity for operator commands that are run in this container.
    environment:
      STARLING_IDENTITY: /ca/operator.pem
      STARLING__DASHBOARD__PUBLIC_URL: "http://127.0.0.1:${STARLING_PAGE_PORT:-8080}/"
    ports: ["127.0.0.1:${STARLING_PORT:-7077}:7077", "127.0.0.1:${STARLING_PAGE_PORT:-8080}:8080"]
    volumes:
      - ./compose/coordinator.toml:/etc/starling/coordinator.toml:ro
      - ./samples/run-digits.toml:/etc/starling/run.toml:ro
      - ca:/ca:ro
      - coordinator:/var/lib/starling
    healthcheck: { test: ["CMD", "starling", "health", "127.0.0.1:7082"], interval: 5s, timeout: 5s, start_period: 30s }

  # Creates one join token for all workers, valid for 30 days. `up` replaces it once it is about to expire.
  token:
    <<: *starling
    entrypoint:
      - sh
      - -ec
      - |
        find . -name token -mtime +28 -delete
        test -s token || { starling token create --uses 32 --name 'worker-*' --valid 30d > new; mv new token; }
    depends_on: { coordinator: { condition: service_healthy } }
    environment: { STARLING_IDENTITY: /ca/operator.pem, STARLING_COORDINATOR: "https://coordinator:7077" }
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
    volumes: ["./compose/worker.toml:/etc/starling/worker.toml:ro", "token:/token:ro", "workers:/var/lib/starling"]
    healthcheck: { test: ["CMD", "starling", "health", "127.0.0.1:7081"], interval: 5s, timeout: 5s, start_period: 60s }

networks:
  federation:

volumes:
  ca:
  coordinator:
  token:
  workers:
