//! `pflex-ublk --config FILE VOLUME`: one volume as a block device, until SIGTERM or SIGINT.

use std::{fs::File, io, io::Write as _, path::PathBuf, process::ExitCode};

use anyhow::Context as _;
use clap::Parser;
use pflex::{Client, Request};
use pflex_common::{shutdown, telemetry};

const CONTROL_DEVICE: &str = "/dev/ublk-control";

/// Attach a volume as /dev/ublkbN and print that path.
#[derive(Parser)]
#[command(version, after_help = "Example:\n  pflex-ublk --config /srv/app/sdc.toml db")]
struct Args {
    /// The configuration of a storage client that no other process uses.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// A volume that is mapped to that client.
    volume: String,
}

fn main() -> ExitCode {
    let Err(error) = run(&Args::parse()) else { return ExitCode::SUCCESS };
    eprintln!("error: {error:#}");
    ExitCode::FAILURE
}

fn run(args: &Args) -> anyhow::Result<()> {
    // Check access to the ublk driver before registering with the MDM, which fences any other process of this client.
    match File::options().read(true).write(true).open(CONTROL_DEVICE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => anyhow::bail!(
            "{CONTROL_DEVICE} is missing; run `modprobe ublk_drv` (Linux 6.0 or newer with CONFIG_BLK_DEV_UBLK), or use NBD"
        ),
        opened => drop(opened.with_context(|| format!("cannot open {CONTROL_DEVICE}, which needs root"))?),
    }
    // This process's allocations must never wait for writeback to its own device. Later threads inherit the flag.
    rustix::process::configure_io_flusher_behavior(true)
        .context("PR_SET_IO_FLUSHER needs CAP_SYS_RESOURCE; run pflex-ublk as root")?;
    // If `PFLEX_LOG` is set, the client library starts logging itself.
    let _telemetry = std::env::var_os("PFLEX_LOG").is_none().then(|| telemetry::start("pflex-sdc"));
    let client = Client::start(&args.config)?.wait(None)?;
    let volume = client.open(&args.volume)?;
    let shutdown = volume.block_on(async { shutdown::on_signal() }).context("cannot install the signal handlers")?;
    let serve = |queue| {
        let _wakes_main_thread = shutdown.clone().drop_guard();
        if let Err(error) = pflex_ublk::serve(queue, &volume) {
            // Exiting makes the driver fail the IO. Starting or stopping the device would wait forever for this queue.
            eprintln!("error: the ublk queue failed: {error}");
            std::process::exit(1);
        }
    };
    let wait = |path: &str| {
        // No panic if the reader has gone: the device must still be removed.
        let _ = writeln!(io::stdout(), "{path}");
        futures::executor::block_on(shutdown.cancelled());
    };
    let info = volume.info();
    pflex_attach::ublk::run(info.size.0, info.read_only, serve, wait).context("cannot add the ublk device")?;
    volume.execute(Request::Flush).map(drop).context("the final flush of the volume failed")
}
