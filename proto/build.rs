//! Compiles the `.proto` files without `protoc`: protox parses them in Rust, tonic generates clients and servers. The
//! descriptor set goes beside them for the gRPC reflection service.

use std::{env, fs, path::PathBuf};

use protox::prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=pflex");
    let descriptors = protox::compile(
        [
            "pflex/mdm.proto",
            "pflex/attachments.proto",
            "pflex/attach_socket.proto",
            "pflex/users.proto",
            "pflex/backups.proto",
            "pflex/replication.proto",
            "pflex/transfer_workers.proto",
            "pflex/nvme.proto",
            "pflex/insight.proto",
            "pflex/lists.proto",
            "pflex/joining.proto",
            "pflex/recovery.proto",
            "pflex/control.proto",
            "pflex/cuts.proto",
            "pflex/relocation.proto",
            "pflex/process.proto",
            "pflex/properties.proto",
            "pflex/refused.proto",
            "pflex/snapshots.proto",
            "pflex/temporary_mappings.proto",
            "pflex/topology.proto",
            "pflex/vitals.proto",
            "pflex/volume_keys.proto",
            "pflex/work.proto",
        ],
        ["."],
    )?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("pflex.descriptors.bin"), descriptors.encode_to_vec())?;
    fs::write(out.join("methods.rs"), methods(&descriptors))?;
    tonic_prost_build::configure()
        .skip_debug([
            "pflex.v1.SecretKey",
            "pflex.v1.KeysReply",
            "pflex.v1.IssuedToken",
            "pflex.v1.IssueTokensReply",
            "pflex.v1.LoginRequest",
            "pflex.v1.LoginReply",
            "pflex.v1.RefreshRequest",
            "pflex.v1.LogoutRequest",
            "pflex.v1.CreateLoginCodeReply",
            "pflex.v1.CreateUserRequest",
            "pflex.v1.CreateJoinTokenReply",
            "pflex.v1.JoinRequest",
            "pflex.v1.ChangeUserRequest",
            "pflex.v1.CreateKeyReply",
            "pflex.v1.BackupSecrets",
            "pflex.v1.InvitePeerReply",
            "pflex.v1.AddPeerRequest",
            "pflex.v1.PeerAssignment",
            "pflex.v1.ConfirmPeerRequest",
            "pflex.v1.HostSecrets",
            "pflex.v1.HostConnection",
        ])
        .compile_fds(descriptors)?;
    Ok(())
}

/// Every method as `Service/Method`, for the table of who may call it.
fn methods(descriptors: &protox::prost_reflect::prost_types::FileDescriptorSet) -> String {
    let services = descriptors.file.iter().flat_map(|file| &file.service);
    let methods = services.flat_map(|service| service.method.iter().map(|method| (service.name(), method.name())));
    let names: String = methods.map(|(service, method)| format!("\"{service}/{method}\", ")).collect();
    format!("/// Every method there is, as `Service/Method`.\npub const METHODS: &[&str] = &[{names}];\n")
}
