//! Compares replies with those recorded from a real etcd.
