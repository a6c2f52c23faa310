# The image that replaces etcd's: the release's image, with the program name, user, directory and command of etcd's.
# scripts/etcd_tools.py writes the build context.
ARG IMAGE
FROM ${IMAGE}
# kubeadm's keys and data directory are accessible to root only.
USER 0:0
RUN ln -s quorate /usr/local/bin/etcd
# Probes, backup jobs and restore jobs run etcd's own tools.
COPY bin/etcdctl bin/etcdutl /usr/local/bin/
COPY licenses /usr/local/share/doc/etcd
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
ENTRYPOINT []
CMD ["/usr/local/bin/etcd"]
