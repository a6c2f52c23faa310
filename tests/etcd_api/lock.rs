//! etcd's Lock service, through gRPC.
