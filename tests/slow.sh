#!/usr/bin/env bash
# Runs the second test tier: the Rust tests that `cargo test` reports as ignored, because they are slow or need
# another program. Arguments go to the test binaries, so `tests/slow.sh kill` runs the tests with "kill" in their name.
#
# Tests whose requirement is missing on this machine are left out and listed at the end.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

source tests/requirements.sh

status=0
cargo test --locked --no-fail-fast --tests -- --ignored "${filters[@]}" "$@" || status=$?
printf 'ignored: %s\n' "${ignored[@]}"
exit "$status"
