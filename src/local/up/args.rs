//! The flags of `pflex up`.

use std::path::PathBuf;

use pflex_erasure::Scheme;

use crate::local::startup_plan::parse_device_size;

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  pflex up\n  pflex up --grafana\n  pflex up --erasure 4+2\n  \
                  pflex up --dir /srv/pflex --sds 4 --port-offset 10000")]
pub(crate) struct UpArgs {
    /// The cluster's directory [default: ~/.local/share/pflex/local].
    #[arg(long)]
    pub(super) dir: Option<PathBuf>,
    /// Number of voting metadata managers (MDMs): 1, 3 or 5; an existing cluster grows [default: 3].
    #[arg(long, value_name = "COUNT")]
    pub(super) mdm: Option<u32>,
    /// Number of spare MDMs, which take the place of voters that stay down [default: 0].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(..=4))]
    pub(super) spares: Option<u32>,
    /// Replace each MDM whose store is gone with a new one.
    #[arg(long)]
    pub(super) replace_lost_mdms: bool,
    /// Number of storage servers [default: 3, or K+M+1 with --erasure].
    #[arg(long, value_name = "COUNT")]
    pub(super) sds: Option<u32>,
    /// Number of storage clients [default: 1].
    #[arg(long, value_name = "COUNT")]
    pub(super) sdc: Option<u32>,
    /// Make the pool of a new cluster erasure-coded, with K data and M parity shards: 2+1, 2+2, 4+1, 4+2 or 8+2.
    #[arg(long, value_name = "K+M")]
    pub(super) erasure: Option<Scheme>,
    /// Do not start the console. Kept for later starts.
    #[arg(long, overrides_with = "mgmt")]
    pub(super) no_mgmt: bool,
    /// Start the console again after --no-mgmt.
    #[arg(long)]
    pub(super) mgmt: bool,
    /// Run Grafana with Docker or Podman, and send it the metrics; running daemons restart. Kept for later starts
    /// [default port: 3000].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) grafana: Option<Option<u16>>,
    /// Remove Grafana and its stored metrics; running daemons restart.
    #[arg(long, conflicts_with = "grafana")]
    pub(super) no_grafana: bool,
    /// Send traces, metrics and logs to this OTLP endpoint (gRPC, or HTTP on port 4318 or with a path). Kept for later
    /// starts; an empty value turns it off.
    #[arg(long, value_name = "URL")]
    pub(super) otlp: Option<String>,
    /// Stay in the foreground, and stop the cluster on Ctrl-C or SIGTERM.
    #[arg(long)]
    pub(super) foreground: bool,
    /// Add this offset to every port number.
    #[arg(long, value_name = "NUMBER")]
    pub(super) port_offset: Option<u16>,
    /// Number of devices per server [default: 1].
    #[arg(long, value_name = "NUMBER")]
    pub(super) devices: Option<u32>,
    /// Size of each device, a sparse file; rounded up to whole MiB [default: 16GiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_device_size)]
    pub(super) device_size: Option<u64>,
    /// Keep the metadata of new devices in their servers' data directories, as release 0.4.0 does.
    #[arg(long)]
    pub(super) old_layout: bool,
}
