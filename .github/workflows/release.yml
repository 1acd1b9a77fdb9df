# Builds and tests the release artefacts on each platform, and attaches them to the workflow run. It publishes nothing.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  release:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: x86_64-linux, runner: ubuntu-24.04 }
          - { name: aarch64-linux, runner: ubuntu-24.04-arm }
          - { name: aarch64-macos, runner: macos-15 }
          # The static C library spares users the Visual C++ redistributable.
          - { name: x86_64-windows, runner: windows-2025, rustflags: -C target-feature=+crt-static }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    env:
      RUSTFLAGS: ${{ matrix.rustflags }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - name: Install the Rust version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - name: Test the operating-system code
        run: cargo test --locked --package platform --all-features
      - name: Build and test the wheels, the archive and the image
        if: runner.os == 'Linux'
        run: deploy/release.sh target/dist
      - name: Build the wheels
        if: runner.os != 'Linux'
        run: python -m pip wheel --no-deps --wheel-dir target/dist ./python ./pretrained
      - name: Test the wheels
        if: runner.os != 'Linux'
        run: |
          python -m pip install numpy safetensors target/dist/*.whl
          python tests/platforms/installed.py | tee target/dist/CHECKS
          starling generate pretrained/tests/fixtures/llama hello --max-tokens 2 --chat false
      - uses: actions/upload-artifact@v4
        with:
          name: starling-${{ matrix.name }}
          path: target/dist
          if-no-files-found: error

  digests:
    name: All platforms train the same model
    needs: release
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/download-artifact@v4
      - run: |
          for folder in ./*/; do grep -H 'demo digest' "$folder/CHECKS"; done
          test "$(grep -h 'demo digest' ./*/CHECKS | tr -d '\r' | sort -u | wc -l)" = 1
