#!/bin/bash
# Usage: cargo.sh macos|windows|arm COMMAND [ARGUMENT...]
#
# Runs a Cargo command for another platform on x86-64 Linux, without optimisation. `test` and `run` use Wine or qemu-user.
# macOS can only be checked, because linking needs Apple's frameworks.
#
# The toolchain and the results go to $STARLING_CROSS_DIR (default: target/cross). It needs micromamba and these Debian
# packages, and exits with 77 if one is missing:
#   windows: gcc-mingw-w64-x86-64-win32 wine wine64
#   arm: gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
cd "$here/../.."
platform=$1 command=$2
shift 2
dir=${STARLING_CROSS_DIR:-$PWD/target/cross}

require() {
  for program; do
    command -v "$program" > /dev/null && continue
    echo "SKIPPED $platform: $program is missing; see the top of tests/platforms/cargo.sh" >&2
    exit 77
  done
}

# conda-forge has the standard library for macOS. Those for Windows and Arm are compiled from its sources.
if [ ! -x "$dir/rust/bin/cargo" ]; then
  require micromamba
  micromamba create --yes --quiet --prefix "$dir/rust" --channel conda-forge --no-deps \
    {rust,rust-src,rust-std-x86_64-unknown-linux-gnu,rust-std-aarch64-apple-darwin}=1.96
fi
# That release is the newest on conda-forge, and older than `rust-version`. rustc.sh enables what the code needs in it.
export RUSTC_WORKSPACE_WRAPPER=$here/rustc.sh
export PATH=$dir/rust/bin:$PATH CARGO_TARGET_DIR=$dir RUSTC_BOOTSTRAP=1

# The numerical kernels stay optimised. Everything else takes far longer to optimise than to run here.
options=(--locked --ignore-rust-version)
level_1=$(sed -n '/^\[profile.dev.package\]/,/^\[/ s/\.opt-level = 1$//p' Cargo.toml)
for package in algorithms engine masks privacy $level_1; do
  options+=(--config "profile.dev.package.$package.opt-level=0")
done

case $platform in
  macos)
    # Zig compiles the C code of ring, SQLite and zstd.
    [ -x "$dir/zig/bin/cargo-zigbuild" ] || python3 -m pip install --quiet --target "$dir/zig" ziglang==0.17.1 cargo-zigbuild
    export PYTHONPATH=$dir/zig CARGO_ZIGBUILD_PYTHON_PATH=python3
    exec "$dir/zig/bin/cargo-zigbuild" "$command" "${options[@]}" --target aarch64-apple-darwin "$@"
    ;;
  windows)
    require x86_64-w64-mingw32-gcc wine
    export CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=$here/wine.sh STARLING_CROSS_DIR=$dir
    exec cargo "$command" "${options[@]}" -Zbuild-std --target x86_64-pc-windows-gnu "$@"
    ;;
  arm)
    require aarch64-linux-gnu-gcc qemu-aarch64
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=$here/qemu.sh
    # Its half-precision assembly compiles only if it is inlined.
    options+=(--config profile.dev.package.gemm-f16.opt-level=1)
    exec cargo "$command" "${options[@]}" -Zbuild-std --target aarch64-unknown-linux-gnu "$@"
    ;;
  *)
    echo "usage: cargo.sh macos|windows|arm COMMAND [ARGUMENT...]" >&2
    exit 2
    ;;
esac
