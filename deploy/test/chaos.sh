#!/bin/bash
# Starts the Compose federation and injects faults into its containers. Each run must produce the same model as a run
# without faults. Needs root, Compose, and a local Docker engine with the image `starling`.
#
# The fault functions are called indirectly, by name.
# shellcheck disable=SC2317
set -uo pipefail
cd "$(dirname "$0")/.." || exit 2
# Free ports and a separate project name keep the test away from any federation that is already running.
export COMPOSE_PROJECT_NAME=starling-chaos STARLING_PORT=0 STARLING_PAGE_PORT=0
# Timeout in seconds. It is generous because the machine may be busy with other tests.
timeout=400
failed=0 want=
if docker compose version > /dev/null 2>&1; then compose=(docker compose); else compose=(docker-compose); fi
dir=$(mktemp -d) disk=
compose() { "${compose[@]}" -f docker-compose.yml -f "$dir/volume.yml" "$@"; }
trap 'compose down -v --timeout 15 > /dev/null 2>&1; [ -z "$disk" ] || losetup -d "$disk"; rm -rf "$dir"' EXIT
# The coordinator's volume is a small loop device, so that the test can fill it.
truncate -s 400M "$dir/disk"
mkfs.ext4 -q -m 0 -E root_owner=10001:10001 "$dir/disk"
disk=$(losetup --find --show "$dir/disk")
echo "volumes: { coordinator: { ${disk:+driver_opts: { type: ext4, device: $disk \}} } }" > "$dir/volume.yml"

run='name = "chaos"
rounds = 60
seed = 3
[model]
kind = "lenet"
[data]
name = "digits"
partition = { kind = "dirichlet", alpha = 0.5 }
[algorithm]
kind = "scaffold"
[local]
steps = 4
batch = 16
lr = 0.05
[cohort]
min_updates = 3
min_workers = 3
deadline_s = 120
[evaluation]
every = 0'

# Calls docker directly, because Compose is slow to start.
container() {
  docker ps --quiet --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" --filter "label=com.docker.compose.service=$1" | head -n 1
}
ask() { docker exec -i "$(container coordinator)" timeout "$timeout" starling "$@"; }
net() { docker inspect -f '{{range $name, $_ := .NetworkSettings.Networks}}{{$name}}{{end}}' "$1"; }
# Avoids `docker kill`, after which Docker would not restart the container.
crash() { kill -9 "$(docker inspect -f '{{if .State.Pid}}{{.State.Pid}}{{end}}' "$1")"; }
# field RUN NAME: prints one field of a run.
field() { ask run list --json 2> /dev/null | python3 -c 'import json, sys; print(*(r[sys.argv[2]] for r in map(json.loads, sys.stdin) if r["id"] == sys.argv[1]))' "$@"; }
report() { printf '%-24s %3s s  %s  %s\n' "$@"; }

nothing() { :; }
coordinator_dies() { crash "$(container coordinator)"; }
everybody_dies() { local c; for c in $(compose ps -q coordinator) $(compose ps -q worker); do crash "$c"; done; }
worker_restarts() { local c; c=$(container worker); docker stop "$c" > /dev/null; sleep 3; docker start "$c" > /dev/null; }
cut_off() { local c=$1 n; shift; n=$(net "$c"); docker network disconnect "$n" "$c"; sleep 8; docker network connect "$@" "$n" "$c"; }
worker_is_cut_off() { cut_off "$(container worker)"; }
coordinator_is_cut_off() { cut_off "$(container coordinator)" --alias coordinator; }
volume_is_full() {
  compose exec -T coordinator sh -c 'cat /dev/zero > full' 2> /dev/null
  sleep 8
  compose exec -T coordinator rm full
}
down_and_up() { compose down > /dev/null 2>&1; compose up -d --no-build > /dev/null 2>&1; }

docker image inspect starling > /dev/null || exit 2
compose up -d --no-build > /dev/null 2>&1 || { echo "compose up failed"; compose logs --tail 20; exit 2; }
skipped=0
for what in nothing coordinator_dies everybody_dies worker_restarts worker_is_cut_off coordinator_is_cut_off volume_is_full down_and_up; do
  if [ "$what" = volume_is_full ] && [ -z "$disk" ]; then echo "SKIPPED $what: there is no loop device"; skipped=1; continue; fi
  id=$(ask run submit /dev/stdin <<< "$run" | sed 's/submitted \([^:]*\):.*/\1/'); began=$SECONDS
  # Injects the fault mid-run: after a few rounds, and before the last.
  until [ "$(field "$id" committed)" -gt 2 ] 2> /dev/null || [ $((SECONDS - began)) -gt "$timeout" ]; do sleep 0.2; done
  at=$(field "$id" committed); "$what"
  until line=$(ask run list 2> /dev/null | grep "^$id " | grep -E 'finished|failed') || [ $((SECONDS - began)) -gt "$timeout" ]; do
    ask run watch "$id" > /dev/null 2>&1 || sleep 0.5
  done
  digest=$(field "$id" model_digest)
  : "${want:=$digest}"
  if [ "${at:-0}" -gt 2 ] && [ "$at" -lt 60 ] && [ -n "$digest" ] && [ "$digest" = "$want" ] && [[ $line == *finished* ]]; then verdict=ok; else verdict=FAILED failed=$((failed + 1)); fi
  report "$what" $((SECONDS - began)) "${digest:0:12}" "$verdict"
done

# Two more workers must enrol and become healthy.
began=$SECONDS; compose up -d --no-build --scale worker=5 > /dev/null 2>&1
until [ "$(compose ps -q worker | xargs docker inspect -f '{{.State.Health.Status}}' | grep -cx healthy)" = 5 ] || [ $((SECONDS - began)) -gt "$timeout" ]; do sleep 0.5; done
connected=$(ask worker list | grep -c ' connected ')
if [ "$connected" = 5 ]; then verdict=ok; else verdict=FAILED failed=$((failed + 1)); fi
report scaled_to_five $((SECONDS - began)) "$connected connected " "$verdict"
echo "$((9 - failed - skipped)) passed, $failed failed, $skipped skipped"
[ "$failed" = 0 ] || exit 1
# 77 means that nothing failed, but a fault was not tested.
[ "$skipped" = 0 ] || exit 77
