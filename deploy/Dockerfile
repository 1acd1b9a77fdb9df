# One image for coordinators, workers, peers and the command line. At the root of the repository:
#   docker build -f deploy/Dockerfile -t starling .
# BASE: what the program runs on, with glibc 2.36 or newer; an image with CUDA's libraries for GPUs.
ARG BASE=debian:bookworm-slim

FROM rust:1.95-slim-bookworm AS build
# PROFILE: a profile of Cargo.toml; `quick` is built sooner, and is slower at messages.
ARG PROFILE=release
WORKDIR /source
COPY . .
# Without debug information: a seventh of the size.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/source/target \
    cargo build --profile "$PROFILE" --locked -p starling \
    && strip -o /usr/local/bin/starling "target/$PROFILE/starling"

FROM ${BASE}
# The data folder belongs to the user before a volume is mounted on it, so that the volume does too.
RUN useradd --uid 10001 --create-home starling \
    && install -d -o starling -g starling /var/lib/starling
COPY --from=build /usr/local/bin/starling /usr/local/bin/starling
WORKDIR /usr/local/share
RUN mkdir -p man/man1 bash-completion/completions zsh/site-functions fish/vendor_completions.d \
    && starling man man/man1 \
    && starling completions bash > bash-completion/completions/starling \
    && starling completions zsh > zsh/site-functions/_starling \
    && starling completions fish > fish/vendor_completions.d/starling.fish
# By number: Kubernetes cannot tell that a name is not root.
USER 10001:10001
WORKDIR /var/lib/starling
# Coordinator; peer; health of workers and of the coordinator; page.
EXPOSE 7077 7079 7081 7082 8080
# SIGTERM drains, for at most 12 seconds: give `docker stop` a --timeout of 15.
STOPSIGNAL SIGTERM
ENTRYPOINT ["starling"]
CMD ["--help"]
