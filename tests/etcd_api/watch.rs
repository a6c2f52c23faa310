//! etcd's Watch service, through gRPC.
