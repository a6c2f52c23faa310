# The image that replaces etcd's: the release's image, with the program name, user, directory and command of etcd's.
# scripts/etcd_tools.py writes the build context. No RUN here: the image can be for another architecture.
ARG IMAGE
FROM ${IMAGE}
# kubeadm's keys and data directory are accessible to root only.
USER 0:0
# The link `etcd`, and etcd's own tools, which probes, backup jobs and restore jobs run.
COPY bin /usr/local/bin
COPY licenses /usr/local/share/doc/etcd
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
ENTRYPOINT []
CMD ["/usr/local/bin/etcd"]
