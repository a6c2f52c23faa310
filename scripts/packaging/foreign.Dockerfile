# The stage `runtime` of scripts/Dockerfile, for another architecture than the Docker engine's. RUN would need an
# emulator in the engine's kernel, so scripts/release copies the results of that stage's commands from the native image.
ARG BASE
FROM ${BASE}
COPY passwd group /etc/
COPY ca-certificates.crt /etc/ssl/certs/
COPY --chown=10001:10001 empty /var/lib/quorate
USER 10001:10001
WORKDIR /var/lib/quorate
VOLUME /var/lib/quorate
EXPOSE 7480 7481
ENTRYPOINT ["quorate"]
