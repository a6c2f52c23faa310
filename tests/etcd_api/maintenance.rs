//! etcd's Maintenance service, through gRPC.
