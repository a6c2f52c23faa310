# The image that replaces etcd's: the release's image, with the program name, user, directory and command of etcd's.
ARG IMAGE
FROM ${IMAGE}
# kubeadm's keys and data directory are accessible to root only.
USER 0:0
RUN ln -s quorate /usr/local/bin/etcd
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
ENTRYPOINT []
CMD ["/usr/local/bin/etcd"]
