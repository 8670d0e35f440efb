//! Compiles the messages between the members of the Raft group.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    tonic_prost_build::configure()
        // Ordered maps, so that the same membership always encodes to the same bytes.
        .btree_map(".")
        // A Raft command's buffer is shared, not copied, by the incoming message, the Raft log and replication.
        .bytes(".pflex.mdm.raft.v1.Proposal.command")
        .compile_fds(protox::compile(["raft.proto"], ["proto"])?)?;
    Ok(())
}
