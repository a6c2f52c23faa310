//! Generates the messages and descriptors of etcd's API. Run it after changing a `.proto` file:
//! `cargo run --manifest-path scripts/tools/etcd-codegen/Cargo.toml --example etcd-codegen`

use std::error::Error;
use std::fs;
use std::path::Path;

use prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../src/etcd_proto");
    let generated = module.join("generated");
    let mut descriptors = protox::compile(["rpc.proto", "v3lock.proto", "v3election.proto"], [module.join("proto")])?;
    prost_build::Config::new().bytes(["."]).out_dir(&generated).compile_fds(descriptors.clone())?;
    descriptors.file.iter_mut().for_each(|file| file.source_code_info = None);
    fs::write(generated.join("descriptors.bin"), descriptors.encode_to_vec())?;
    Ok(())
}
