//! Compiles the CSI protobuf definitions without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = ["identity.proto", "controller.proto", "group_controller.proto", "node.proto"];
    tonic_prost_build::configure().btree_map(".").compile_fds(protox::compile(files, ["proto"])?)?;
    Ok(())
}
