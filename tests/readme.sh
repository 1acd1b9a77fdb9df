#!/usr/bin/env bash
# The commands of the README, one after the other, in a fresh clone of HEAD; the program is installed beside it. The
# README's command for the tests is left to .ci/run. Needs the ports that the samples name.
set -euo pipefail
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
git clone --quiet "$(git -C "$(dirname "$0")" rev-parse --show-toplevel)" "$place/starling"
cd "$place/starling"
export CARGO_INSTALL_ROOT=$place PATH=$place/bin:$PATH
awk '/^```/ { inside = $0 == "```sh"; next } inside && !/^cargo test/' README.md > "$place/commands"
bash -eux "$place/commands"
