//! etcd's Cluster service, through gRPC.
