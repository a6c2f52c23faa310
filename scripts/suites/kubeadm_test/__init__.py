"""The parts of scripts/kubeadm-test."""
