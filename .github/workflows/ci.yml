# Runs .ci/run for every change, and with the nightly tier once a day.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      nightly:
        description: Include the nightly tier
        type: boolean

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    # .ci/run installs Debian's packages as root. The nightly tier starts containers, which needs privileges.
    container:
      image: rust:bookworm
      options: --init ${{ (github.event_name == 'schedule' || inputs.nightly) && '--privileged' || '' }}
    timeout-minutes: ${{ (github.event_name == 'schedule' || inputs.nightly) && 360 || 90 }}
    env:
      STARLING_CI_MINUTES: 80
      STARLING_NIGHTLY: ${{ (github.event_name == 'schedule' || inputs.nightly) && '1' || '0' }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The API check builds the last release.
          fetch-depth: 0
          persist-credentials: false
      - name: Install the Rust version of Cargo.toml
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - name: Install Python, and PyTorch without its CUDA libraries
        run: |
          apt-get update --quiet
          apt-get install --quiet --yes --no-install-recommends python3-dev python3-venv
          python3 -m venv target/python
          target/python/bin/pip install --quiet --upgrade pip
          target/python/bin/pip install --quiet torch --index-url https://download.pytorch.org/whl/cpu
      # Without it, .ci/run skips the manual, the shared store and the other platforms.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/cache@v4
        with:
          path: target/tools
          key: tools-${{ env.STARLING_NIGHTLY }}-${{ hashFiles('.ci/run') }}
      - run: .ci/run
