#!/usr/bin/env bash
# semver.sh [--list | CRATE...]: checks that the public Rust API of the last release still exists, with the same fields
# and variants. It does not detect a changed type. RELEASE selects another revision as the baseline.
#
# Without arguments it checks all production crates, which --list prints.
# It needs the Git history and `cargo install cargo-semver-checks --locked`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
release=${RELEASE:-f3fcdd5c}

# The tidy test requires one file in tests/api for each production library of the workspace.
production_crates() { basename -s .txt tests/api/*.txt; }

if [ "${1:-}" = --list ]; then
  production_crates
  exit
fi
crates=("$@")
[ $# -gt 0 ] || read -rd '' -a crates < <(production_crates) || true

# Unpublished crates are skipped unless they are named.
packages=()
released=$(git grep -h '^name = ' "$release" -- '*/Cargo.toml')
for crate in "${crates[@]}"; do
  if [ -e "tests/api/$crate.txt" ] && [[ $released != *"\"$crate\""* ]]; then
    echo "$crate is newer than $release, so it has no baseline"
  else
    packages+=("--package=$crate")
  fi
done
[ ${#packages[@]} -gt 0 ] || exit 0

# The tool builds each crate and its baseline in separate folders. With this, they share compiled dependencies.
export CARGO_BUILD_BUILD_DIR=${CARGO_BUILD_BUILD_DIR:-$PWD/target/semver-build}
exec cargo semver-checks --baseline-rev "$release" --release-type minor --default-features "${packages[@]}"
