name: Prepare
description: Installs what .ci/run and .ci/nightly need in the image rust:bookworm, and restores the caches.

inputs:
  job:
    description: "`merge`, or the name of a nightly part"
    required: true

runs:
  using: composite
  steps:
    - name: Install the Rust version of Cargo.toml
      shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
    - name: Allow user namespaces, which the sandbox tests need and Ubuntu restricts
      shell: bash
      run: |
        setting=/proc/sys/kernel/apparmor_restrict_unprivileged_userns
        [ ! -e "$setting" ] || echo 0 > "$setting"
    # The nightly parts use the same compiled dependencies as the merge tier, which saves them.
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: dependencies
        save-if: ${{ inputs.job == 'merge' && github.ref == 'refs/heads/main' }}
    # The old release's binary and cargo-semver-checks. This step comes later, so it saves before rust-cache prunes target/.
    - if: inputs.job == 'mixed-release' || startsWith(inputs.job, 'api-')
      uses: actions/cache@v4
      with:
        path: target/tools
        key: tools-${{ inputs.job }}-${{ hashFiles('.ci/nightly') }}
    - name: Install Python, and PyTorch without its CUDA libraries
      shell: bash
      run: |
        apt-get update --quiet
        apt-get install --quiet --yes --no-install-recommends python3-dev python3-venv
        python3 -m venv target/python
        target/python/bin/pip install --quiet --upgrade pip
        target/python/bin/pip install --quiet torch --index-url https://download.pytorch.org/whl/cpu
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
