#!/bin/bash
# Usage: image.sh BINARY
#
# Builds the image `starling` from an existing binary and the last stage of the Dockerfile, without a registry. Needs a
# Docker engine. If debian:bookworm-slim is missing, it also needs root and debootstrap to build that image, and exits
# with 3 if that fails.
set -euo pipefail
program=$(realpath "${1:?program}") deploy=$(cd "$(dirname "$0")/.." && pwd)
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
if ! docker image inspect debian:bookworm-slim > /dev/null 2>&1; then
  debootstrap --variant=minbase bookworm "$dir/root" > "$dir/log" || { tail "$dir/log"; exit 3; }
  tar -C "$dir/root" -c . | docker import - debian:bookworm-slim
fi
mkdir "$dir/context"
strip -o "$dir/context/starling" "$program"
sed -n -e '/^ARG/p' -e '/^FROM \$/,$p' "$deploy/Dockerfile" | sed 's|--from=build /usr/local/bin/starling|starling|' > "$dir/context/Dockerfile"
DOCKER_BUILDKIT=1 docker build --quiet --network none --tag starling "$dir/context"
