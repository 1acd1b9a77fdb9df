#!/bin/bash
# Runs the decentralised Compose file with a shorter training run, kills one peer midway, and checks that all peers
# finish. It has the same requirements as chaos.sh.
set -uo pipefail
cd "$(dirname "$0")/../peers" || exit 2
export COMPOSE_PROJECT_NAME=starling-peers-test STARLING_PAGE_PORT=0
if docker compose version > /dev/null 2>&1; then compose=(docker compose); else compose=(docker-compose); fi
dir=$(mktemp -d)
trap '"${compose[@]}" down -v --timeout 15 > /dev/null 2>&1; rm -rf "$dir"' EXIT
cp docker-compose.yml peer.toml run.toml "$dir" && cd "$dir" || exit 2
sed -i 's/^rounds = .*/rounds = 40/' run.toml
sed -i 's/^train = .*/train = 16000/' peer.toml
# Calls docker directly, because Compose is slow to start.
ask() { docker exec "$observer" starling peer "$@"; }
# Counts the peers `p`, as the observer reports them, that satisfy a Python condition.
peers() { ask observe --once --json 2> /dev/null | python3 -c 'import json, sys; print(sum(eval(sys.argv[1]) for p in json.loads(sys.stdin.readline() or "{}").get("peers", [])))' "$1"; }
# Waits until all four peers satisfy a condition, or until the test has run for ten minutes.
all() { until [ "$(peers "$1")" = 4 ] || [ "$SECONDS" -gt 600 ]; do sleep 0.5; done; }

docker image inspect starling > /dev/null || exit 2
"${compose[@]}" up -d --no-build > /dev/null 2>&1 || { echo "compose up failed"; "${compose[@]}" logs --tail 20; exit 2; }
observer=$("${compose[@]}" ps -q observer)
all 'p["round"] > 2'
[ "$(peers 'p["phase"] == "finished"')" = 0 ] || { echo "FAILED: peers had finished before one could be killed"; exit 1; }
victim=$("${compose[@]}" ps -q peer | head -n 1)
kill -9 "$(docker inspect -f '{{if .State.Pid}}{{.State.Pid}}{{end}}' "$victim")"
all 'p["phase"] == "finished"'
ask observe --once
docker inspect -f 'the peer that was killed: {{.State.Status}}, started again {{.RestartCount}} time' "$victim"
if [ "$(peers 'p["phase"] == "finished"')" = 4 ] && ask consensus --to model.safetensors; then echo "ok after $SECONDS s"; else echo FAILED; exit 1; fi
