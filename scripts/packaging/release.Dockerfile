# The image of scripts/release: the stage `runtime` of scripts/Dockerfile, the program and the licences.
ARG RUNTIME
FROM ${RUNTIME}
COPY bin/quorate /usr/local/bin/quorate
COPY licenses /usr/local/share/doc/quorate
