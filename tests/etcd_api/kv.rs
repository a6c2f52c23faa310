//! etcd's KV service, through gRPC.
