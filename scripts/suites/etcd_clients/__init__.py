"""The scenarios of scripts/etcd-clients: one module for each program."""
