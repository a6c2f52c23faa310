#!/usr/bin/env bash
# The first process of a machine of scripts/kubeadm-test: runs containerd, and the kubelet as kubeadm's unit does.
set -Eeuo pipefail

# The container has its own cgroup namespace, so only its own cgroups become writable.
findmnt --list --noheadings --types cgroup,cgroup2 --output TARGET | xargs -n 1 mount -o remount,bind,rw
if [ -f /sys/fs/cgroup/cgroup.controllers ]; then
    # A cgroup with processes cannot delegate controllers.
    mkdir /sys/fs/cgroup/init
    for process in 1 $$; do echo "$process" >/sys/fs/cgroup/init/cgroup.procs; done
    sed -E 's/(\w+)/+\1/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
fi
# The network's settings belong to this container. The others stay read-only, because the kubelet would change the host's.
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,rw /proc/sys/net
# The kubelet insists on these values and on the kernel's log. It gets plain files, so that the host stays as it is.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp --tmpdir=/run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
touch /dev/kmsg
mount --make-rshared /
# Kubernetes finds a machine's interface by its default route. This one leads nowhere.
ip route replace default via "$(hostname -i)"

cat >/etc/containerd/config.toml <<'END'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.invalid/pause:test"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
END
containerd >/var/log/containerd.log 2>&1 &

while sleep 1; do
    [[ -f /var/lib/kubelet/config.yaml && -f /var/lib/kubelet/kubeadm-flags.env ]] || continue
    read -ra flags < <(cut -d '"' -f 2 /var/lib/kubelet/kubeadm-flags.env)
    kubelet --config /var/lib/kubelet/config.yaml --kubeconfig /etc/kubernetes/kubelet.conf \
        --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf "${flags[@]}" >>/var/log/kubelet.log 2>&1 &
    wait $! || true
done
