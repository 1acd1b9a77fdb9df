#!/bin/bash
# Usage: release.sh FOLDER [STEP...]
#
# Builds the release artefacts into FOLDER, then installs each one outside the checkout and runs the demo with it.
# The steps are sdist, wheel, archive and image. All four run by default. Each step reads the artefact of the previous
# one from FOLDER, so each binary is compiled only once. The further step cuda needs the CUDA toolkit and the archive, and
# builds `starling-pretrained` for GPUs. See docs/development/releases.md.
set -euo pipefail

fail() { echo "release.sh: $*" >&2; exit 1; }
usage() { echo "usage: release.sh FOLDER [sdist] [wheel] [archive] [image] [cuda]" >&2; exit 2; }

[[ $# -gt 0 && $1 != -* ]] || usage
out=$(realpath -m "$1")
shift
[ $# -gt 0 ] || set -- sdist wheel archive image
for step; do
  case $step in
    sdist | wheel | archive) command -v cargo > /dev/null || fail "cargo is not installed; see https://rustup.rs" ;;
    image) docker info > /dev/null 2>&1 || fail "no Docker engine is running; start one, or name the other steps" ;;
    cuda) command -v nvcc > /dev/null || fail "nvcc is not on the PATH; install the CUDA toolkit, or leave out the step cuda" ;;
    *) usage ;;
  esac
done

root=$(cd "$(dirname "$0")/.." && pwd)
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$root/Cargo.toml")
arch=$(uname -m)
platform=manylinux_2_17_$arch
sdist=$out/starling_fl-$version.tar.gz
wheel=$out/starling_fl-$version-py3-none-manylinux2014_$arch.$platform.whl
pretrained_wheel=$out/starling_fl_pretrained-${wheel##*/starling_fl-}
archive_name=starling-$version-$arch-linux
archive=$out/$archive_name.tar.gz
image=$out/starling-$version-$arch-image.tar.gz
cuda_archive=$out/$archive_name-cuda.tar.gz
tag=starling:$version
checkpoint=$root/pretrained/tests/fixtures/llama
read -ra demo_options <<< "${STARLING_DEMO_OPTIONS:-}"

CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
export CARGO_TARGET_DIR
# The tools keep a fixed path because Cargo recompiles everything when the path of the linker changes.
tools=$CARGO_TARGET_DIR/release-tools
[ -x "$tools/bin/pip" ] || python3 -m venv "$tools"
export PIP_DISABLE_PIP_VERSION_CHECK=1
"$tools/bin/pip" install --quiet auditwheel==6.8.2 build==1.6.1 maturin==1.17.3 ziglang==0.17.1
export PATH=$tools/bin:$PATH
unset PYTHONPATH

mkdir -p "$out"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"

require() { [ -f "$1" ] || fail "$1 is missing; run the step '$2' first"; }

# check_demo COMMAND...: runs the demo with an installed artefact. All artefacts must train the same model.
check_demo() {
  local digest
  "$@" --version
  digest=$("$@" demo --json "${demo_options[@]}" | python -c 'import json, sys; print(json.load(sys.stdin)["model_digest"])')
  echo "demo passed, model digest $digest"
  [ "$digest" = "${first_digest:=$digest}" ] || fail "expected the digest $first_digest of the previous artefact"
}

# The sdist has no Git history, so this step saves the commit in the file BUILD for the wheel step.
build_sdist() {
  python -m build --no-isolation --sdist --outdir "$out" "$root/python"
  local identifier=
  if [ -e "$root/.git" ]; then
    identifier=$(git -C "$root" rev-parse --short=10 HEAD)
    [ -z "$(git -C "$root" status --porcelain)" ] || identifier+=", modified, sdist $(sha256sum "$sdist" | cut -c 1-8)"
  fi
  echo "${STARLING_BUILD:-$identifier}" > "$out/BUILD"
}

# Building the wheel from the sdist, as pip does, also tests the sdist.
build_wheel() {
  require "$sdist" sdist
  mkdir source
  # The sdist has fixed timestamps. Without --touch, Cargo would reuse crates that it compiled from older sources.
  tar -xf "$sdist" -C source --strip-components 1 --touch
  # Zig links against glibc 2.17, whichever version this machine has.
  STARLING_BUILD=$(cat "$out/BUILD" 2> /dev/null || true) python -m build --no-isolation --wheel --outdir "$out" \
    --config-setting "maturin.build-args=--zig --compatibility manylinux_2_17" source
  # `auditwheel show` exits with 0 for any wheel, so check the tag that it reports.
  auditwheel show "$wheel" | tee audit.txt
  tr '\n' ' ' < audit.txt | grep -q "following platform tag: *\"$platform\"" || fail "the wheel is not $platform"

  python -m venv environment
  environment/bin/pip install --quiet --no-index "$wheel"
  environment/bin/python -c 'import starling'
  check_demo environment/bin/starling
  environment/bin/pip install --quiet "${wheel}[numpy]"
  environment/bin/python "$root/tests/platforms/installed.py" | tee "$out/CHECKS"

  build_pretrained_wheel
  environment/bin/pip install --quiet --no-index "$pretrained_wheel"
  check_pretrained environment/bin/starling
}

# The second binary has its own wheel, so that the package stays small for those who do not need it.
build_pretrained_wheel() {
  python -m build --no-isolation --wheel --outdir "$out" \
    --config-setting "maturin.build-args=--zig --compatibility manylinux_2_17" "$root/pretrained"
}

# check_pretrained COMMAND...: samples text from a tiny checkpoint, which needs both binaries.
check_pretrained() { "$@" generate "$checkpoint" hello --max-tokens 2 --chat false > /dev/null; }

build_archive() {
  require "$wheel" wheel
  python -m zipfile --extract "$wheel" wheel
  install -D wheel/*.data/scripts/starling "$archive_name/bin/starling"
  require "$pretrained_wheel" wheel
  python -m zipfile --extract "$pretrained_wheel" pretrained
  install pretrained/*.data/scripts/starling-pretrained "$archive_name/bin/starling-pretrained"
  cp -r wheel/*.data/data/share "$archive_name"
  install -D -m 644 -t "$archive_name/share/doc/starling" wheel/*.dist-info/licenses/* "$root/README.md"
  readelf --section-headers "$archive_name/bin/starling" > sections.txt
  if grep -qE '\.symtab|\.debug_info' sections.txt; then fail "the binary in $wheel is not stripped"; fi
  tar -czf "$archive" --sort name --owner 0 --group 0 --numeric-owner --mode go=u-w "$archive_name"

  mkdir prefix
  tar -xf "$archive" -C prefix --strip-components 1
  check_demo prefix/bin/starling
  check_pretrained prefix/bin/starling
}

build_image() {
  require "$archive" archive
  mkdir context
  tar -xf "$archive" -C context --strip-components 1
  # Replace the stage that compiles with one that holds the released binary.
  {
    grep '^ARG BASE=' "$root/deploy/Dockerfile"
    printf '%s\n' 'FROM scratch AS build' 'COPY bin /usr/local/bin'
    sed -n '/^FROM .{BASE}/,$p' "$root/deploy/Dockerfile"
    echo 'COPY share/doc /usr/local/share/doc'
  } > context/Dockerfile
  DOCKER_BUILDKIT=1 docker build --quiet --network none --tag "$tag" context
  docker save "$tag" | gzip > "$image"

  # Test the saved file, not the image that the build left in the engine.
  docker image rm "$tag" > /dev/null
  docker load --input "$image"
  check_demo docker run --rm --network none "$tag"
  check_pretrained docker run --rm --network none --volume "$checkpoint:$checkpoint:ro" "$tag"
}

# This binary links NVIDIA's libraries, so it is no manylinux binary and has an archive of its own.
build_cuda() {
  require "$archive" archive
  local binary=cuda/$archive_name/bin/starling-pretrained-cuda
  # Without the variable, candle asks this machine's GPU. The feature cannot be part of a workspace build.
  CUDA_COMPUTE_CAP=${CUDA_COMPUTE_CAP:-80} cargo build --release --locked --manifest-path "$root/Cargo.toml" \
    --target-dir "$CARGO_TARGET_DIR/cuda" --package starling-pretrained --features cuda
  install -D --strip "$CARGO_TARGET_DIR/cuda/release/starling-pretrained" "$binary"
  readelf --dynamic "$binary" | grep 'NEEDED.*libcublas' || fail "$binary does not link cuBLAS"
  tar -czf "$cuda_archive" --sort name --owner 0 --group 0 --numeric-owner --mode go=u-w -C cuda "$archive_name"

  # Without a GPU, this checks the fallback to the CPU.
  mkdir cuda-prefix
  for file in "$archive" "$cuda_archive"; do tar -xf "$file" -C cuda-prefix --strip-components 1; done
  check_pretrained cuda-prefix/bin/starling
}

for step; do
  echo "== $step"
  case $step in
    sdist) build_sdist ;;
    wheel) build_wheel ;;
    archive) build_archive ;;
    image) build_image ;;
    cuda) build_cuda ;;
  esac
done

echo "== $out"
cd "$out"
for file in "$sdist" "$wheel" "$pretrained_wheel" "$archive" "$cuda_archive" "$image"; do
  [ ! -f "$file" ] || sha256sum "${file##*/}"
done | tee SHA256SUMS
