#!/bin/bash
# containers.sh PROGRAM: image.sh with that program, then chaos.sh and peers.sh, under the Docker engine that answers or,
# as root, one that is started for it; then kubernetes.sh, with the tools of check.sh.
# Without an engine it skips, and fails if STARLING_DOCKER_NEEDED=1. 5 minutes.
set -uo pipefail
program=$(realpath "${1:?program}")
cd "$(dirname "$0")" || exit 2
# Debian's client builds images by itself; newer ones elsewhere on the path may lack the plugin for it.
export PATH=/usr/bin:$PATH
dir=$(mktemp -d)
log=$dir/log
trap 'rm -rf "$dir"' EXIT
if ! docker info > /dev/null 2>&1 && command -v dockerd > /dev/null && [ "$(id -u)" = 0 ]; then
  dockerd > "$log" 2>&1 &
  trap 'kill "$!"; wait "$!"; rm -rf "$dir"' EXIT
  until docker info > /dev/null 2>&1 || [ "$SECONDS" -gt 30 ]; do sleep 0.5; done
fi
skip() { echo "SKIPPED the compose files: $1 (Debian: docker.io docker-compose debootstrap)"; exit "${STARLING_DOCKER_NEEDED:-0}"; }
if ! docker info > /dev/null 2>&1; then tail -n 5 "$log"; skip "no Docker engine"; fi
pods() {
  if ! command -v podman > /dev/null || [ "$(id -u)" != 0 ] || [ ! -d ../../target/deploy ]; then
    echo "SKIPPED the pods of the chart: they need root, podman and the tools of check.sh"
    return "${STARLING_DOCKER_NEEDED:-0}"
  fi
  docker save --output "$dir/image.tar" starling &&
    sed 's/^rounds = .*/rounds = 2/' ../samples/run-digits.toml > "$dir/run.toml" &&
    PYTHON=$PWD/../../target/deploy/bin/python ./kubernetes.sh "$dir/image.tar" "$program" "$dir/run.toml"
}
./image.sh "$program"
case $? in
  0) ./chaos.sh && ./peers.sh && pods ;;
  3) skip "no base image" ;;
  *) exit 1 ;;
esac
