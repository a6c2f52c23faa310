//! etcd's Auth service, through gRPC.
