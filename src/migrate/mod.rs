//! Import and export of keys and values: files, etcd snapshots and a running etcd.

pub(crate) mod etcd_gateway;
