#!/usr/bin/env bash
# Runs the second test tier: the Rust tests that `cargo test` reports as ignored, because they are slow or need
# another program. Arguments go to the test binaries, so `tests/slow.sh kill` runs the tests with "kill" in their name.
#
# Tests whose requirement is missing on this machine are left out and listed at the end.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

filters=() ignored=()
# leave_out REQUIREMENT: skips the tests that are marked #[ignore = "needs REQUIREMENT..."].
leave_out() {
  local name
  for name in $(grep -rhA1 --include='*.rs' --exclude-dir=target "#\[ignore = \"needs $1" . | sed -n 's/.*fn \(\w*\)(.*/\1/p'); do
    filters+=(--skip "$name")
    ignored+=("$name (needs $1)")
  done
}

export STARLING_PYTHON=${STARLING_PYTHON:-$PWD/target/python/bin/python}
"$STARLING_PYTHON" -c 'import importlib.util as u; exit(not u.find_spec("torch"))' 2> /dev/null || leave_out Python
[ -n "${STARLING_NVRTC:-}" ] || leave_out NVRTC
nvidia-smi -L > /dev/null 2>&1 || leave_out "a GPU"
strace -o /dev/null true 2> /dev/null || leave_out strace
compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' > /dev/null || leave_out faketime
command -v openssl > /dev/null || leave_out OpenSSL
# tests/namespaces.sh runs this one.
leave_out root

status=0
cargo test --locked --no-fail-fast --tests -- --ignored "${filters[@]}" "$@" || status=$?
printf 'ignored: %s\n' "${ignored[@]}"
exit "$status"
