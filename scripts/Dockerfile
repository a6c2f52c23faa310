# The image that docker-compose.yml builds: one binary on a slim base, run without privileges.
# The base needs a C library, and bash for the health check; stores of backups are reached by TLS, for which it lacks the root
# certificates. Without a registry: scripts/compose-smoke.

FROM rust:1-slim-bookworm AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock ./
COPY src src
RUN cargo build --profile dist --locked --bin quorate

FROM debian:bookworm-slim
RUN useradd --system --uid 10001 --home-dir /var/lib/quorate --create-home quorate
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
COPY --from=build /src/target/dist/quorate /usr/local/bin/quorate
USER quorate
WORKDIR /var/lib/quorate
VOLUME /var/lib/quorate
# Clients; members.
EXPOSE 7480 7481
ENTRYPOINT ["quorate"]
