//! `pflex device convert`: makes devices self-contained.

use std::time::{Duration, Instant};

use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{ConvertDeviceRequest, Device, MetadataLocation};

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::{env::CommandEnv, help::name_completion::NameKind},
    connection::{
        lists::{list_all, list_named},
        session::{Freshness, Session},
    },
    steps::drain::WAIT_TIMEOUT,
    terminal::{
        confirm::{ConfirmArgs, confirm_local},
        progress::{Progress, Unit},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args, Debug)]
#[command(group(clap::ArgGroup::new("which").required(true)))]
pub(crate) struct Args {
    /// The device ids, as shown by `device list`.
    #[arg(group = "which", value_name = "ID")]
    ids: Vec<u32>,
    /// All devices of this server.
    #[arg(long, group = "which", value_name = "NAME", add = NameKind::Servers.candidates())]
    sds: Option<String>,
    /// All devices of the cluster.
    #[arg(long, group = "which")]
    all: bool,
    /// Wait until the devices are converted [default limit: 24h].
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// A device that is refused does not keep the others from being converted, but fails the command.
pub(crate) async fn run(env: &CommandEnv, session: &Session, args: Args) -> Result<(), Failure> {
    session.require_whole_cluster("convert devices").await?;
    let found = devices(session, args.sds.as_deref()).await?;
    if let Some(id) = args.ids.iter().find(|id| found.iter().all(|device| device.id != **id)) {
        return Err(Failure::new(Exit::NotFound, format!("device {id} does not exist"))
            .remedy("list devices with `pflex device list`"));
    }
    let is_wanted = |device: &&Device| (args.ids.is_empty() || args.ids.contains(&device.id)) && !is_converted(device);
    let ids: Vec<u32> = found.iter().filter(is_wanted).map(|device| device.id).collect();
    if ids.is_empty() {
        eprintln!("the devices are self-contained already");
        return Ok(());
    }
    let action = format!("convert {}, which prevents a downgrade to 0.4.0 or older", name(&ids));
    if args.confirm.dry_run {
        order(&session.dry_run(), &ids).await.1?;
    }
    if !confirm_local(args.confirm, &action, "convert")? {
        return Ok(());
    }
    let (ordered, outcome) = order(session, &ids).await;
    match (ordered.is_empty(), args.wait) {
        (true, _) => {}
        (false, true) => {
            wait(session, &ordered, env.options.timeout.unwrap_or(WAIT_TIMEOUT)).await?;
            eprintln!("converted {}", name(&ordered));
        }
        (false, false) => eprintln!("converting {}; follow the progress with `pflex device list`", name(&ordered)),
    }
    outcome
}

/// Returns the devices whose order was accepted, and the last failure. Earlier ones are printed.
async fn order(session: &Session, ids: &[u32]) -> (Vec<u32>, Result<(), Failure>) {
    let mut ordered = Vec::new();
    let mut outcome = Ok(());
    for &device_id in ids {
        let what = format!("convert device {device_id}");
        let request = ConvertDeviceRequest { request: None, device_id };
        let convert = async || session.change(&what, Admin::convert_device, request).await;
        match convert().await {
            Ok(_) => ordered.push(device_id),
            Err(failure) => {
                let is_about_device = failure.exit() == Exit::Conflict;
                if let Err(earlier) = std::mem::replace(&mut outcome, Err(failure)) {
                    eprintln!("error: {earlier}");
                }
                if !is_about_device {
                    break;
                }
            }
        }
    }
    (ordered, outcome)
}

async fn wait(session: &Session, ids: &[u32], limit: Duration) -> Result<(), Failure> {
    let deadline = Instant::now() + limit;
    let mut bar = Progress::new("convert", Unit::Count("devices"));
    loop {
        let mut left = devices(session, None).await?;
        left.retain(|device| ids.contains(&device.id) && !is_converted(device));
        if left.is_empty() {
            return Ok(());
        }
        // A device may have filled up since the order. One that is down continues when it returns.
        let obstacle = |device: &Device| Some((device.id, device.metadata.as_ref()?.obstacle.clone()));
        let mut obstacles = left.iter().filter(|device| device.alive).filter_map(obstacle);
        if let Some((id, why)) = obstacles.find(|(_, why)| !why.is_empty()) {
            return Err(Failure::new(Exit::Conflict, format!("convert device {id}: {why}")));
        }
        if Instant::now() >= deadline {
            let left: Vec<_> = left.iter().map(|device| device.id).collect();
            let why = format!("convert {}: timed out after {}", name(&left), format_duration(limit));
            return Err(Failure::new(Exit::TimedOut, why).remedy("the conversion continues; see `pflex device list`"));
        }
        bar.set((ids.len() - left.len()) as u64, Some(ids.len() as u64));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn devices(session: &Session, sds: Option<&str>) -> Result<Vec<Device>, Failure> {
    let fresh = Freshness::Linearizable;
    let request = sds.map_or_else(|| list_all(fresh), |name| list_named(fresh, name));
    let servers = mdm_read!(session, "list devices", fresh, Admin.list_sds(request))?.sds;
    Ok(servers.into_iter().flat_map(|row| row.devices).collect())
}

fn is_converted(device: &Device) -> bool {
    device.metadata_location() == Some(MetadataLocation::Device)
}

fn name(ids: &[u32]) -> String {
    match ids {
        [id] => format!("device {id}"),
        _ => format!("{} devices", ids.len()),
    }
}
