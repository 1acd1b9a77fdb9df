#!/bin/bash
# Follows the commands in docs/guides/operations.md from a fresh clone to a monitored cluster, including the full Docker
# build, and prints the elapsed time after each command.
#
# Needs root, Compose 2, the free ports 7077, 8080 and 9090, and a Docker engine that has neither the image `starling`
# nor its build cache. It uses no image registry: crates are vendored first, and missing base images are built from
# Debian packages (debootstrap) and the local Rust toolchain. Grafana is started only if its image is already present.
# The images that the script builds are removed at the end.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
dir=$(mktemp -d)
export COMPOSE_PROJECT_NAME=starling-first-start
made=()
trap 'set +e; docker compose down -v --timeout 15 > /dev/null 2>&1; docker rmi "${made[@]}" > /dev/null 2>&1; rm -rf "$dir"' EXIT
fail() { echo "FAILED: $1"; exit 1; }

has() { docker image inspect "$1" > /dev/null 2>&1; }
# debian FOLDER [OPTION]
debian() { debootstrap --variant=minbase "${@:2}" bookworm "$dir/$1" > "$dir/log" || { tail "$dir/log"; exit 3; }; }
# import FOLDER NAME [OPTION…]
import() { tar -C "$dir/$1" -c . | docker import "${@:3}" - "$2" > /dev/null; made+=("$2"); }
docker compose version > /dev/null 2>&1 || fail "there is no Compose 2"
! has starling || fail "the image starling is there, and would not be built: docker rmi starling"
made+=(starling)
if ! has debian:bookworm-slim; then debian base && import base debian:bookworm-slim; fi
if ! has rust:1.100-slim-bookworm; then
  debian rust --include=gcc,libc6-dev
  cp -a "$(rustc --print sysroot)"/{bin,lib} "$dir/rust/usr/local"
  import rust rust:1.100-slim-bookworm -c 'ENV CARGO_HOME=/usr/local/cargo PATH=/usr/local/bin:/usr/bin'
fi
if ! has prom/prometheus; then
  install -D -t "$dir/prometheus/bin" /usr/bin/prometheus
  ldd /usr/bin/prometheus | grep -o '/[^ ]*' | xargs cp --parents -t "$dir/prometheus"
  import prometheus prom/prometheus -c 'WORKDIR /prometheus' -c 'CMD ["/bin/prometheus", "--config.file=/etc/prometheus/prometheus.yml"]'
fi

git clone --quiet "$root" "$dir/starling"
cd "$dir/starling"
mkdir .cargo
cargo vendor --quiet --locked > /dev/null
printf '[source.crates-io]\nreplace-with = "vendor"\n[source.vendor]\ndirectory = "vendor"\n' > .cargo/config.toml
echo '!vendor/**' >> .dockerignore
has grafana/grafana || sed -i 's/^  grafana:$/&\n    profiles: [absent]/' deploy/compose/monitoring.yml

mapfile -t commands < <(awk '/^## From a clone/ { here = 1 } /^```$/ && here { exit } inside; /^```sh$/ { inside = here }' docs/guides/operations.md)
[ "${#commands[@]}" -gt 0 ] || fail "docs/guides/operations.md has no commands below \"From a clone\""
SECONDS=0 tries=0
for command in "${commands[@]}"; do
  eval "$command" < /dev/null > "$dir/log" 2>&1 || { tail -n 30 "$dir/log"; fail "$command"; }
  echo "after $SECONDS s: $command"
done
# shows WORD URL
shows() { [[ $(curl --silent --noproxy '*' "$2") == *"$1"* ]]; }
! shows digits http://127.0.0.1:8080/ || fail "the page shows a run without a sign-in"
[[ $(docker compose exec -T coordinator starling login --web) == *http://127.0.0.1:8080/sign-in* ]] || fail "no link"
until shows digits 'http://127.0.0.1:9090/api/v1/query?query=starling_eval_accuracy'; do
  [ "$((tries += 1))" -lt 30 ] || fail "Prometheus knows no run"
  sleep 1
done
shows alerting http://127.0.0.1:9090/api/v1/rules || fail "Prometheus has no rules"
echo "watched after $SECONDS s"
