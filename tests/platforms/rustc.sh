#!/bin/sh
# rustc.sh RUSTC ARGUMENT…: compiles a workspace crate for cargo.sh, with library features that its Rust has only as unstable.
exec "$@" -Zcrate-attr='feature(result_option_map_or_default, uint_bit_width)' -Aunused-features
