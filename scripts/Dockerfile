# The container image, built from source, as docker-compose.yml does: one program on a slim base, run without privileges.
# scripts/release uses the first stage only, and adds the program that it has built.
# packaging/foreign.Dockerfile repeats the settings of that stage.
#
# The base needs a C library, and bash for health checks.
ARG BASE=debian:bookworm-slim

FROM ${BASE} AS runtime
# Object stores are reached by TLS.
RUN [ -s /etc/ssl/certs/ca-certificates.crt ] || { \
        apt-get update && apt-get install --yes --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*; }
RUN groupadd --gid 10001 quorate \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/quorate --no-create-home --no-log-init quorate \
    && install -d -o quorate -g quorate /var/lib/quorate
# By number, so that Kubernetes can check runAsNonRoot.
USER 10001:10001
WORKDIR /var/lib/quorate
VOLUME /var/lib/quorate
# The client port and the peer port.
EXPOSE 7480 7481
ENTRYPOINT ["quorate"]

FROM rust:1-slim-bookworm AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock ./
COPY src src
COPY docs/runbooks.md docs/
# For `quorate --version`.
ARG QUORATE_COMMIT
# The profile `dist` of releases takes much longer to build.
RUN cargo build --release --locked --bin quorate

FROM runtime
COPY --from=build /src/target/release/quorate /usr/local/bin/quorate
