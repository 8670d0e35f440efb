//! Compiles the MDM's own `.proto` files without `protoc` (protox parses them in Rust).
//!
//! These are private to the MDM: its log entries, rows and backups. The client API is in `pflex-proto`.

use std::path::{Path, PathBuf};

use protox::prost_reflect::DescriptorPool;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");

    let mut files: Vec<PathBuf> = std::fs::read_dir("proto")?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<Vec<_>, _>>()?
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "proto"))
        .collect();
    // Sort the `.proto` files, so that the generated code, and with it the build cache, stays stable.
    files.sort();

    let mut compiler = protox::Compiler::new(["proto", "../../proto"])?;
    compiler.include_source_info(true).include_imports(true).open_files(&files)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    #[allow(clippy::disallowed_methods, reason = "generated code need not be durable")]
    std::fs::write(out.join("first_version.rs"), first_version(&compiler.descriptor_pool())?)?;
    tonic_prost_build::configure()
        // The imported files of the API have services, which `pflex-proto` compiles.
        .build_client(false)
        .build_server(false)
        .extern_path(".pflex.v1", "::pflex_proto::pb")
        // Ordered maps, so that the same row always encodes to the same bytes.
        .btree_map(".")
        // These messages hold secrets, which must not be logged; the `command` module implements their `Debug`.
        .skip_debug([
            "pflex.mdm.log.v1.BootstrapCluster",
            "pflex.mdm.log.v1.RotateSecret",
            "pflex.mdm.log.v1.Founding",
            "pflex.mdm.log.v1.MakeAuthority",
            "pflex.mdm.log.v1.CreateUser",
            "pflex.mdm.log.v1.ChangeUser",
            "pflex.mdm.log.v1.BackupSecrets",
            "pflex.mdm.log.v1.Pairing",
            "pflex.mdm.log.v1.HostKeys",
            "pflex.mdm.rows.v1.PeerKeys",
            "pflex.mdm.rows.v1.Secret",
            "pflex.mdm.rows.v1.Password",
            "pflex.mdm.rows.v1.AuthorityKey",
        ])
        .include_file(Path::new("mdm_proto.rs"))
        .compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}

/// `Body::first_version`, from the option `since` of each command.
fn first_version(pool: &DescriptorPool) -> Result<String, String> {
    let since = pool.get_extension_by_name("pflex.mdm.log.v1.since").ok_or("the option `since` is missing")?;
    let command = pool.get_message_by_name("pflex.mdm.log.v1.Command").ok_or("the message `Command` is missing")?;
    let mut arms = String::new();
    for field in command.fields().filter(|field| field.containing_oneof().is_some()) {
        let version = field.options().get_extension(&since).as_u32().filter(|version| *version != 0);
        let version = version.ok_or(format!("the command `{}` needs `[(since) = VERSION]`", field.name()))?;
        let variant: String = field.name().split('_').map(|word| word[..1].to_uppercase() + &word[1..]).collect();
        arms += &format!("Self::{variant}(_) => {version},\n");
    }
    Ok(format!("impl Body {{ const fn first_version(&self) -> u32 {{ match self {{ {arms} }} }} }}"))
}
