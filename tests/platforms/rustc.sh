#!/bin/bash
# rustc.sh RUSTC ARGUMENT…: compiles a workspace crate for cargo.sh, with library features that its Rust has only as unstable.
# It needs Bash, because Dash drops variables with a hyphen in their names, such as CARGO_BIN_EXE_starling-pretrained.
exec "$@" -Zcrate-attr='feature(result_option_map_or_default, uint_bit_width)' -Aunused-features
