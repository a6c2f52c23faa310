//! etcd's Lease service, through gRPC.
