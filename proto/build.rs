//! Compiles the `.proto` files without `protoc`: protox parses them in Rust, tonic generates clients and servers. The
//! descriptor set goes beside them for the gRPC reflection service.

use std::{env, fs, path::PathBuf};

use protox::{prost::Message as _, prost_reflect::prost_types::FileDescriptorSet};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=pflex");
    let descriptors = protox::compile(
        [
            "pflex/mdm.proto",
            "pflex/alerts.proto",
            "pflex/comparisons.proto",
            "pflex/erasure.proto",
            "pflex/errors.proto",
            "pflex/grace.proto",
            "pflex/host_record.proto",
            "pflex/attachments.proto",
            "pflex/attach_socket.proto",
            "pflex/users.proto",
            "pflex/backups.proto",
            "pflex/replication.proto",
            "pflex/transfer_workers.proto",
            "pflex/nodes.proto",
            "pflex/nvme.proto",
            "pflex/insight.proto",
            "pflex/lists.proto",
            "pflex/joining.proto",
            "pflex/recovery.proto",
            "pflex/control.proto",
            "pflex/cuts.proto",
            "pflex/relocation.proto",
            "pflex/process.proto",
            "pflex/project_record.proto",
            "pflex/projects.proto",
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
    fs::write(out.join("rpc.rs"), typed_methods(&descriptors))?;
    let has_grpc = env::var_os("CARGO_FEATURE_GRPC").is_some();
    tonic_prost_build::configure()
        .build_client(has_grpc)
        .build_server(has_grpc)
        // Stored by the MDM, whose rows must encode alike on all members.
        .btree_map(".pflex.v1.Attributes")
        .btree_map(".pflex.v1.VolumeSettings")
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
            "pflex.v1.CheckJoinRequest",
            "pflex.v1.ChangeUserRequest",
            "pflex.v1.CreateKeyReply",
            "pflex.v1.BackupSecrets",
            "pflex.v1.InvitePeerReply",
            "pflex.v1.AddPeerRequest",
            "pflex.v1.PeerAssignment",
            "pflex.v1.ConfirmPeerRequest",
            "pflex.v1.HostSecrets",
            "pflex.v1.HostConnection",
            "pflex.v1.AlertChannel",
        ])
        .compile_fds(descriptors)?;
    if has_grpc {
        let generated = out.join("pflex.v1.rs");
        fs::write(&generated, share_unary_servers(&fs::read_to_string(&generated)?)?)?;
    }
    Ok(())
}

/// Every method as `Service/Method`, for the table of who may call it.
fn methods(descriptors: &FileDescriptorSet) -> String {
    let services = descriptors.file.iter().flat_map(|file| &file.service);
    let methods = services.flat_map(|service| service.method.iter().map(|method| (service.name(), method.name())));
    let names: String = methods.map(|(service, method)| format!("\"{service}/{method}\", ")).collect();
    format!("/// Every method there is, as `Service/Method`.\npub const METHODS: &[&str] = &[{names}];\n")
}

/// A module for each service, with an `rpc::Method` for each method that takes a single request.
fn typed_methods(descriptors: &FileDescriptorSet) -> String {
    let mut code = String::new();
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        code += &format!("pub mod {} {{\n", service.name());
        for method in service.method.iter().filter(|method| !method.client_streaming()) {
            let [request, reply] =
                [method.input_type(), method.output_type()].map(|it| it.replace(".pflex.v1.", "crate::pb::"));
            let reply = if method.server_streaming() { format!("tonic::Streaming<{reply}>") } else { reply };
            let lower = |c: char| if c.is_uppercase() { format!("_{}", c.to_ascii_lowercase()) } else { c.into() };
            let name: String = method.name().chars().map(lower).collect();
            let name = &name[1..];
            let path = format!("/pflex.v1.{}/{}", service.name(), method.name());
            code += &format!("pub const r#{name}: super::Method<{request}, {reply}> = super::Method::new({path:?});\n");
        }
        code += "}\n";
    }
    code
}

/// Makes all unary methods use `rpc::serve`. tonic would compile its server once for each of 200 methods.
fn share_unary_servers(code: &str) -> Result<String, &'static str> {
    const CALL: &str = "grpc.unary(method, req)";
    const CHANGED: &str = "tonic generates other code now; adapt `share_unary_servers`";
    let (methods, rest) = code.rsplit_once(CALL).ok_or(CHANGED)?;
    let mut shared = String::new();
    for method in methods.split(CALL) {
        let (start, end) = method.rsplit_once("tonic_prost::ProstCodec::default()").ok_or(CHANGED)?;
        shared += &format!("{start}crate::rpc::Raw{end}crate::rpc::serve(&mut grpc, method, req)");
    }
    Ok(shared + rest)
}
