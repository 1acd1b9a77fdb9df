# shellcheck shell=bash
# Selects the Rust release of the development build. Its lints and one unstable option of Cargo change between releases.
# A rust-toolchain.toml would also force this release on users, for whom any newer one works.
rust_release=1.100.1

if [[ $(rustc --version 2> /dev/null) != "rustc $rust_release "* ]]; then
  export RUSTUP_TOOLCHAIN=$rust_release
  if [[ $(rustc --version 2> /dev/null) != "rustc $rust_release "* ]]; then
    echo "the development build needs Rust $rust_release; install rustup from https://rustup.rs, and run:" >&2
    echo "  rustup toolchain install $rust_release --profile minimal --component clippy,rustfmt" >&2
    exit 1
  fi
fi
