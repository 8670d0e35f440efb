//! Compiles the MDM's own `.proto` files without `protoc` (protox parses them in Rust).
//!
//! These are private to the MDM: the messages between its members and the entries of its log. The client API is in
//! `pflex-proto`.

use std::path::{Path, PathBuf};

use protox::prost::Message as _;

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

    let descriptors = protox::compile(&files, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("mdm_descriptors.bin"), descriptors.encode_to_vec())?;

    tonic_prost_build::configure()
        // Ordered maps, so that the same membership always encodes to the same bytes.
        .btree_map(".")
        // A Raft command's buffer is shared, not copied, by the incoming message, the Raft log and replication.
        .bytes(".pflex.mdm.raft.v1.Proposal.command")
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
