//! Optional features of the product that a test cluster can use.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
};

use super::{Cluster, ClusterError, Process, Role, Scheme, failed};

/// The volume key file, in the cluster's directory.
pub(super) const KEY_FILE: &str = "volumes.key";

/// The features to use. All but copies and erasure coding need separate hosts: `pflex up` sets up none of them, and the loopback
/// has no TLS.
#[derive(clap::Args, Clone, Copy, Default, Debug)]
pub struct Features {
    /// Secure the cluster: TLS between all processes, and authenticated requests (needs root).
    #[arg(long)]
    pub tls: bool,
    /// Encrypt the workloads' volumes (needs root).
    #[arg(long)]
    pub encrypted: bool,
    /// Give the default pool the write policy `writeback` (needs root).
    #[arg(long)]
    pub writeback: bool,
    /// Create the devices in the layout of release 0.4, and convert them under load before the faults (needs root).
    #[arg(long)]
    pub converted: bool,
    /// Keep every other server's device in the layout of release 0.4 (needs root).
    #[arg(long, conflicts_with = "converted")]
    pub mixed: bool,
    /// Give the servers simulated raw disks, with slow discards, bad sectors and torn writes (needs root).
    #[arg(long, conflicts_with_all = ["converted", "mixed", "writeback", "encrypted", "tls"])]
    pub raw: bool,
    /// The number of copies of the default pool [default: 2].
    #[arg(long, conflicts_with = "erasure", value_parser = clap::value_parser!(u32).range(2..=3))]
    pub copies: Option<u32>,
    /// Make the default pool a coded one, on k+2m servers, and add the workload `cold`.
    #[arg(long, value_name = "K+M", conflicts_with_all = ["converted", "mixed"])]
    pub erasure: Option<Scheme>,
    /// Compress the coded pool's stripes.
    #[arg(long, requires = "erasure")]
    pub compression: Option<Compression>,
}

/// How a coded pool compresses.
#[derive(clap::ValueEnum, Clone, Copy, Debug)]
pub enum Compression {
    /// The faster one.
    Lz4,
    /// The stronger one.
    Zstd,
}

impl Compression {
    /// Returns the value of the flag.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

/// What a gRPC client needs for a secured cluster.
#[derive(Clone, Debug)]
pub(crate) struct Credentials {
    pub(crate) ca_pem: Vec<u8>,
    pub(crate) api_key: String,
}

impl Features {
    /// Returns the names of the features in use that need separate hosts.
    pub fn names(self) -> Vec<&'static str> {
        let all = [
            ("tls", self.tls),
            ("encrypted", self.encrypted),
            ("writeback", self.writeback),
            ("converted", self.converted),
            ("mixed", self.mixed),
            ("raw", self.raw),
        ];
        all.into_iter().filter_map(|(name, is_used)| is_used.then_some(name)).collect()
    }

    /// Returns the number of copies of a replicated pool.
    pub fn copies(self) -> u32 {
        self.copies.unwrap_or(2)
    }

    /// Whether a server's device has its metadata in `sds_local.db` throughout the run.
    pub const fn keeps_old_layout(self, server: Process) -> bool {
        self.mixed && server.index % 2 == 1
    }
}

impl Cluster {
    /// Writes the volume key file, and returns the line that gives it to an SDC.
    pub(super) fn create_key_file(&self) -> Result<String, ClusterError> {
        let path = self.dir().join(KEY_FILE);
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all("5a".repeat(32).as_bytes())).map_err(failed("write the volume key"))?;
        Ok(format!("volume_key_file = {path:?}\n"))
    }

    /// Makes all devices self-contained.
    ///
    /// # Errors
    /// If a device is not converted.
    pub fn convert_devices(&self) -> Result<(), ClusterError> {
        self.expect("device convert --all --yes --wait --timeout 4m", &[]).map(drop)
    }

    /// Migrates the running cluster to TLS, which also logs in the admin commands.
    pub(super) fn secure(&mut self) -> Result<(), ClusterError> {
        self.expect("cluster secure --timeout 4m", &[])?;
        let api_key = self.expect("key create chaos --role admin --valid 30d -o name", &[])?.trim().to_owned();
        let ca = self.process_dir(Process { role: Role::Mdm, index: 0 }).join("data/tls/ca-cert.pem");
        let ca_pem = fs::read(&ca).map_err(failed(format!("read {}", ca.display())))?;
        self.credentials = Some(Credentials { ca_pem, api_key });
        Ok(())
    }
}
