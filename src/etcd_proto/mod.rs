//! The messages of etcd's v3 API, and a small gRPC client for them.
//!
//! `scripts/tools/etcd-codegen` generates `generated/` from `proto/`.

mod client;

pub use client::Client;

/// Declares the module of one protobuf package.
macro_rules! package {
    ($name:ident) => {
        #[allow(missing_docs, clippy::all, reason = "generated code")]
        pub mod $name {
            include!(concat!("generated/", stringify!($name), ".rs"));
        }
    };
}

package!(authpb);
package!(etcdserverpb);
package!(mvccpb);
package!(v3electionpb);
package!(v3lockpb);

/// The encoded `FileDescriptorSet` of all packages, for reflection and the JSON gateway.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// A record of the bucket `lease` in etcd's database.
#[derive(prost::Message)]
pub(crate) struct StoredLease {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
    #[prost(int64, tag = "2")]
    pub(crate) ttl: i64,
}
