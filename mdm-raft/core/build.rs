//! Compiles the MDM's own `.proto` files without `protoc` (protox parses them in Rust).
//!
//! These are private to the MDM: its log entries, rows and backups. The client API is in `pflex-proto`.

use std::path::{Path, PathBuf};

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

    let descriptors = protox::compile(&files, ["proto", "../../proto"])?;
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
        .compile_fds(descriptors)?;
    Ok(())
}
