//! Compiles the `.proto` files without `protoc`: protox parses them in Rust, tonic generates clients and servers. The
//! descriptor set goes beside them for the gRPC reflection service.

use std::{env, fs, path::PathBuf};

use protox::{
    prost::Message as _,
    prost_reflect::{DescriptorPool, prost_types::FileDescriptorSet},
};

const PUBLIC: &str = "RequiredAccess::Public";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=pflex");
    let mut files: Vec<_> = fs::read_dir("pflex")?.map(|entry| entry.map(|it| it.path())).collect::<Result<_, _>>()?;
    // A fixed order keeps the generated code stable.
    files.sort();
    let mut compiler = protox::Compiler::new(["."])?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;
    let mut descriptors = compiler.file_descriptor_set();
    // Google's comments would double the size of the descriptors in the binary.
    descriptors
        .file
        .iter_mut()
        .filter(|file| file.package() != "pflex.v1")
        .for_each(|file| file.source_code_info = None);
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("pflex.descriptors.bin"), descriptors.encode_to_vec())?;
    fs::write(out.join("rules.rs"), rules(&compiler.descriptor_pool())?)?;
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

/// The table of `auth::rules`, from the option `rule` of each method.
fn rules(pool: &DescriptorPool) -> Result<String, String> {
    let extension = pool.get_extension_by_name("pflex.v1.rule").ok_or("options.proto lacks the option `rule`")?;
    let mut rows = String::new();
    for service in pool.services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            let options = method.options();
            let rule = options.get_extension(&extension);
            let field = |name| rule.as_message()?.get_field_by_name(name);
            let callers = |name| required_access(field(name)?.as_enum_number()?);
            let flag = |name| field(name).and_then(|it| it.as_bool()).unwrap_or_default();
            let access = callers("callers").ok_or(format!("{path} needs `option (rule) = {{ callers: ... }};`"))?;
            let in_project = if access == PUBLIC { Some(PUBLIC) } else { callers("project") };
            let in_project = in_project.map_or("None".to_owned(), |access| format!("Some({access})"));
            rows += &format!(
                "({path:?}, Rule {{ access: {access}, in_project: {in_project}, has_dry_run: {}, is_for_clients: {}, \
                 crosses_generations: {} }}),\n",
                flag("dry_run"),
                flag("for_clients"),
                flag("across_generations")
            );
        }
    }
    Ok(format!("[{rows}]"))
}

/// Translates a number of `MethodRule.Callers`.
const fn required_access(callers: i32) -> Option<&'static str> {
    Some(match callers {
        1 => PUBLIC,
        2 => "RequiredAccess::Role(Role::Monitor)",
        3 => "RequiredAccess::Role(Role::Operator)",
        4 => "RequiredAccess::Role(Role::Admin)",
        5 => "RequiredAccess::Component",
        6 => "RequiredAccess::Server",
        7 => "RequiredAccess::Client",
        8 => "RequiredAccess::Console",
        _ => return None,
    })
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
