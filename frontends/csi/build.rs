//! Compiles the CSI protobuf definitions without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = ["identity.proto", "controller.proto", "group_controller.proto", "node.proto"];
    // `pb.rs` implements `Debug` for these, without their secrets.
    let with_secrets = [".csi.v1.CreateVolumeRequest", ".csi.v1.NodeStageVolumeRequest"];
    let generator = tonic_prost_build::configure().btree_map(".").skip_debug(with_secrets);
    generator.compile_fds(protox::compile(files, ["proto"])?)?;
    Ok(())
}
