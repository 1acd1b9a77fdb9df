#!/bin/bash
# Usage: containers.sh BINARY
#
# Runs the container tests in about 10 minutes: image.sh with the given binary, then chaos.sh, peers.sh, kubernetes.sh
# and takeover.sh. The last two need the tools that check.sh installs.
# If no Docker engine is running, root starts one. Without an engine the
# tests are skipped and the exit code is 77.
set -uo pipefail
program=$(realpath "${1:?program}")
cd "$(dirname "$0")" || exit 2
# Prefers Debian's Docker client, which can build images. Newer clients on PATH may lack the build plugin.
export PATH=/usr/bin:$PATH
dir=$(mktemp -d)
log=$dir/log
trap 'rm -rf "$dir"' EXIT
if ! docker info > /dev/null 2>&1 && command -v dockerd > /dev/null && [ "$(id -u)" = 0 ]; then
  dockerd > "$log" 2>&1 &
  trap 'kill "$!"; wait "$!"; rm -rf "$dir"' EXIT
  until docker info > /dev/null 2>&1 || [ "$SECONDS" -gt 30 ]; do sleep 0.5; done
fi
skip() { echo "SKIPPED the compose files: $1 (Debian: docker.io docker-compose debootstrap)"; exit 77; }
if ! docker info > /dev/null 2>&1; then tail -n 5 "$log"; skip "no Docker engine"; fi
pods() {
  if ! command -v podman > /dev/null || [ "$(id -u)" != 0 ] || [ ! -d ../../target/deploy ]; then
    echo "SKIPPED the pods of the chart: they need root, podman and the tools of check.sh"
    return 77
  fi
  docker save --output "$dir/image.tar" starling &&
    sed 's/^rounds = .*/rounds = 2/' ../samples/run-digits.toml > "$dir/run.toml" &&
    PYTHON=$PWD/../../target/deploy/bin/python ./kubernetes.sh "$dir/image.tar" "$program" "$dir/run.toml"
}
./image.sh "$program"
case $? in
  0)
    # A skipped fault (77) does not stop the remaining tests.
    ./chaos.sh
    chaos=$?
    [ "$chaos" = 0 ] || [ "$chaos" = 77 ] || exit "$chaos"
    ./peers.sh && pods && ./takeover.sh && exit "$chaos"
    ;;
  3) skip "no base image" ;;
  *) exit 1 ;;
esac
