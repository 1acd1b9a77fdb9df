#!/bin/bash
# Starts high-availability/docker-compose.yml, and removes or suspends the leader during a run. Each run must produce the
# same model as a run without faults. The test is repeated with the Helm chart's configuration in the same containers.
# Needs Compose, the tools of check.sh, and a local Docker engine with the image `starling`.
set -euo pipefail
cd "$(dirname "$0")/.."
test/store-image.sh
export COMPOSE_PROJECT_NAME=starling-takeover COMPOSE_FILE=high-availability/docker-compose.yml
export STARLING_PORT=0 STARLING_PAGE_PORT=0 STARLING_PORT_B=0 STARLING_PAGE_PORT_B=0
export STARLING_POSTGRES_IMAGE=starling-test-store STARLING_SEAWEEDFS_IMAGE=starling-test-store
# Timeout in seconds. It is generous because the machine may be busy with other tests.
timeout=300
python=../target/deploy/bin/python dir=$(mktemp -d)
if docker compose version > /dev/null 2>&1; then compose=(docker compose); else compose=(docker-compose); fi
compose() { "${compose[@]}" "$@" > "$dir/output" 2>&1 || { cat "$dir/output"; false; }; }
trap '[ $? = 0 ] || "${compose[@]}" logs --tail 15; compose down -v --timeout 5; rm -rf "$dir"' EXIT

run='name = "takeover"
rounds = 60
seed = 3
model = { kind = "lenet" }
data = { name = "digits", partition = { kind = "dirichlet", alpha = 0.5 } }
algorithm = { kind = "scaffold" }
local = { steps = 4, batch = 16, lr = 0.05 }
cohort = { min_updates = 3, min_workers = 3, deadline_s = 120 }
evaluation = { every = 0 }'

fail() { echo "FAILED  $1"; exit 1; }
eventually() {
  local deadline=$((SECONDS + timeout))
  until "$@"; do [ "$SECONDS" -lt "$deadline" ] || fail "$*"; sleep 0.2; done
}
container() {
  docker ps --quiet --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" --filter "label=com.docker.compose.service=$1"
}
# Runs a command in the container that the fault spares.
ask() { docker exec -i "$(container "${standby:-coordinator-a}")" timeout "$timeout" starling "$@"; }
find_roles() {
  ask health coordinator-a:7082,coordinator-b:7082 > "$dir/roles" || return
  leader=$(awk -F : '/ leader /{ print $1 }' "$dir/roles") standby=$(awk -F : '/ standby /{ print $1 }' "$dir/roles")
  [ -n "$leader" ] && [ -n "$standby" ]
}
has_rounds() { [ "$(grep -c round_committed "$dir/events")" -gt 2 ]; }

# train FAULT: injects the fault into a run, and reports the longest time between two committed rounds.
train() {
  local id victim watch digest gap
  eventually find_roles
  victim=$(container "$leader")
  id=$(ask run submit /dev/stdin <<< "$run" | sed 's/submitted \([^:]*\):.*/\1/')
  : > "$dir/events"
  ask run watch "$id" --json >> "$dir/events" 2> "$dir/watch" &
  watch=$!
  eventually has_rounds
  case $1 in
    removed) docker rm --force --volumes "$victim" ;;
    suspended) docker kill --signal STOP "$victim" ;;
    stopped) docker stop "$victim" ;;
  esac > /dev/null
  wait "$watch" || fail "$1: $(cat "$dir/watch")"
  [ "$1" = undisturbed ] || grep -q "connected again" "$dir/watch" || fail "$1: the run ended before the fault"
  digest=$(ask run list --json | grep "\"$id\"" | "$python" -c 'import json; print(json.loads(input())["model_digest"])')
  gap=$(grep round_committed "$dir/events" | "$python" -c '
import json, sys
times = [json.loads(line)["time_ms"] for line in sys.stdin]
print(max(after - before for before, after in zip(times, times[1:])) / 1000)')
  [ "$1" != undisturbed ] || want=$digest
  [ "$digest" = "$want" ] || fail "$1: the digest is $digest, not $want"
  printf 'ok      leader %-12s %s  longest pause %.1f s\n' "$1" "${digest:0:12}" "$gap"
  if [ "$1" = suspended ]; then docker kill --signal CONT "$victim" > /dev/null; else compose up -d --no-build --no-deps "$leader"; fi
}

echo "The compose file:"
compose up -d --no-build
for fault in undisturbed removed suspended stopped; do train "$fault"; done

echo "The chart's configuration:"
"$python" test/render.py helm "$dir/chart.yaml" '{"coordinator": {"store": {
  "url": "postgresql://starling@postgres/starling?sslmode=disable",
  "objects": {"url": "s3://starling/vectors", "endpoint": "http://seaweedfs:8333"}}}}' > /dev/null
mkdir "$dir/store"
printf starling > "$dir/store/access-key-id"
docker exec "$(container postgres)" cat /passwords/postgres > "$dir/store/password"
docker exec "$(container postgres)" cat /passwords/s3 > "$dir/store/secret-key"
"$python" test/chart-override.py "$dir/chart.yaml" "$dir" > "$dir/override.yml"
compose rm --force --stop -v coordinator-a coordinator-b
compose down
COMPOSE_FILE+=:$dir/override.yml
compose up -d --no-build
for fault in undisturbed suspended; do train "$fault"; done
eventually find_roles
