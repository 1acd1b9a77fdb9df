#!/usr/bin/env bash
# semver.sh [CRATE...]: checks that the public Rust API of the last release still exists, with the same fields and
# variants. It does not detect a changed type. RELEASE selects another revision as the baseline.
#
# It needs the Git history and `cargo install cargo-semver-checks --locked`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Unpublished crates are skipped unless they are named.
[ $# -gt 0 ] || set -- algorithms analyses benchmarks coordinator data engine experiments files gossip identity kernels \
  keystream masks page privacy proto simd simulation spec training transformer transformer-kernels worker
# The tool builds each crate and its baseline in separate folders. With this, they share compiled dependencies.
export CARGO_BUILD_BUILD_DIR=${CARGO_BUILD_BUILD_DIR:-$PWD/target/semver-build}
exec cargo semver-checks --baseline-rev "${RELEASE:-e83ad368}" --release-type minor --default-features "${@/#/--package=}"
