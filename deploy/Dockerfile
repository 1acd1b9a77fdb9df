# One image for coordinators, workers, peers and the command line. Build it from the root of the repository:
#   docker build -f deploy/Dockerfile -t starling .
# release.sh and test/image.sh reuse the last stage with a binary that is already compiled.

# The runtime image. It needs glibc 2.36 or newer. For GPUs, choose an image with the CUDA libraries.
ARG BASE=debian:bookworm-slim
# `cuda` compiles with NVIDIA's toolkit. BASE must then be the runtime image of the same release, as in compose/gpu.yml.
ARG TOOLCHAIN=cpu

FROM rust:1.100-slim-bookworm AS toolchain-cpu

FROM nvidia/cuda:12.8.1-devel-ubuntu24.04 AS toolchain-cuda
COPY --from=toolchain-cpu /usr/local/rustup /usr/local/rustup
COPY --from=toolchain-cpu /usr/local/cargo /usr/local/cargo
ENV RUSTUP_HOME=/usr/local/rustup CARGO_HOME=/usr/local/cargo PATH=/usr/local/cargo/bin:$PATH

# hadolint ignore=DL3006
FROM toolchain-${TOOLCHAIN} AS build
ARG TOOLCHAIN
# A profile from Cargo.toml. `quick` compiles sooner, but handles messages more slowly.
ARG PROFILE=release
# The binaries in the image. Without starling-pretrained the build is faster, and pretrained models are declined.
# starling-pretrained-cuda is its build for GPUs, which needs TOOLCHAIN=cuda and starling-pretrained next to it.
ARG BINARIES="starling starling-pretrained"
# The Cargo features of `starling`. `connectors` adds the SQLite and PostgreSQL drivers, and the shared store.
ARG FEATURES=connectors
# The oldest compute capability on which starling-pretrained-cuda runs.
ARG CUDA_COMPUTE_CAP=80
# The build identifier that `--version` prints. The default is a hash of the sources.
ARG STARLING_BUILD
WORKDIR /source
COPY . .
# The toolchains have different C libraries, so they cannot share compiled crates.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/source/target \
    for binary in $BINARIES; do \
        package=${binary%-cuda}; \
        case $binary in starling) features=$FEATURES ;; *-cuda) features=cuda ;; *) features="" ;; esac; \
        cargo build --profile "$PROFILE" --locked --target-dir "target/$TOOLCHAIN" -p "$package" --features "$features" \
        && strip -o "/usr/local/bin/$binary" "target/$TOOLCHAIN/$PROFILE/$package" || exit; \
    done

FROM ${BASE}
# A new volume inherits the owner of its mount point, so the data folder must belong to the user.
RUN useradd --uid 10001 --create-home starling \
    && install -d -o starling -g starling /var/lib/starling
COPY --from=build /usr/local/bin/starling* /usr/local/bin/
WORKDIR /usr/local/share
RUN mkdir -p man/man1 bash-completion/completions zsh/site-functions fish/vendor_completions.d \
    && starling man man/man1 \
    && starling completions bash > bash-completion/completions/starling \
    && starling completions zsh > zsh/site-functions/_starling \
    && starling completions fish > fish/vendor_completions.d/starling.fish
# The user is numeric because Kubernetes cannot verify that a named user is not root.
USER 10001:10001
WORKDIR /var/lib/starling
# In order: coordinator, peer, worker health, coordinator health, web page.
EXPOSE 7077 7079 7081 7082 8080
# A graceful shutdown takes up to 12 seconds, so use `docker stop --timeout 15`.
STOPSIGNAL SIGTERM
ENTRYPOINT ["starling"]
CMD ["--help"]
