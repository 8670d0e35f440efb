//! `pflex device`: manages the disks that storage servers have registered.

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::{
    ids::DeviceUuid,
    pb::{AssignDeviceRequest, Device, EntityKind, MetadataLocation, RemoveDeviceRequest, ResetDeviceRequest},
};

use super::{convert, device_stats, drain};
use crate::{
    base::error::{Exit, Failure},
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{label_selector::ListArgs, lookup::Names, view::ViewArgs},
    },
    connection::{
        lists::{list_all, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::{change::run_confirmed, drain::DrainTarget},
    terminal::confirm::ConfirmArgs,
};

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// List the devices.
    #[command(after_help = "Example:\n  pflex device list --sds sds1")]
    List {
        /// Only devices of this server.
        #[arg(long, value_name = "NAME", add = NameKind::Servers.candidates())]
        sds: Option<String>,
        #[command(flatten)]
        view: ListArgs,
    },
    /// Show live IOPS, throughput, latency and usage of devices, as reported by their servers.
    #[command(
        after_help = "Rates cover the last ten seconds. Latencies are in microseconds, since the server started.\n\n\
                      Example:\n  pflex device stats --sds sds1 -o wide --watch"
    )]
    Stats {
        /// Only devices of this server.
        #[arg(long, value_name = "NAME", add = NameKind::Servers.candidates())]
        sds: Option<String>,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Add an empty device to a pool. To give a server a new disk, run `pflex setup add-disk` on its host.
    #[command(after_help = "Example:\n  pflex device add 3 --pool fast")]
    Add {
        /// The device id, as shown by `device list`.
        id: u32,
        /// The pool; it must be in the protection domain of the server.
        #[arg(long, add = NameKind::Pools.candidates())]
        pool: String,
        /// Succeed if the device is already in that pool.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Move the metadata of devices from their servers' data directories onto the devices, while they serve.
    #[command(after_help = "A converted device is self-contained: it survives the loss of its server's boot disk.\n\
        Releases up to 0.4.0 cannot open it, so this prevents a downgrade.\n\n\
        Examples:\n  pflex device convert --all --wait\n  pflex device convert 3 4 --yes")]
    Convert(convert::Args),
    /// Move all replicas off a device so that it can be removed.
    #[command(after_help = "Refused if the other devices of its pool cannot hold its replicas.\n\n\
        Example:\n  pflex device drain 3 --wait\n  pflex device remove 3 --yes")]
    Drain {
        /// The device id, as shown by `device list`.
        id: u32,
        #[command(flatten)]
        how: drain::Args,
    },
    /// Discard the data on a device that its server refuses, and reinitialize it as empty.
    #[command(
        after_help = "A server refuses a device that lacks acknowledged writes: the data directory is not the one\n\
                      the device was used with, or the device's files are older than those last in service. The\n\
                      device returns to service automatically when the right files are back, and is reinitialized\n\
                      automatically once every placement group (PG) on it is served by another replica. Use this\n\
                      command when neither will happen: data held only by this device is lost. PGs without another\n\
                      in-sync replica stay unavailable until one is promoted (`pflex pg force-promote`).\n\n\
                      With --as-it-is the device serves its older files instead, and only writes acknowledged\n\
                      after them are lost.\n\n\
                      Example:\n  pflex device reset 3 --dry-run\n  pflex device reset 3 --yes"
    )]
    Reset {
        /// The device id, as shown by `device list`.
        id: u32,
        /// Keep serving the device's older files instead of erasing it.
        #[arg(long)]
        as_it_is: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Give up a dead device of an erasure-coded pool, even if data needs its shards.
    #[command(
        after_help = "A device that stays down is replaced automatically while enough other shards are in service.\n\
                      Otherwise its placement groups wait for it. Use this command if it will never return: other\n\
                      devices take its place at once, and data that needs its shards is lost. Start every server\n\
                      that can still start first, and add servers until the pool has devices on K+M.\n\n\
                      Example:\n  pflex device discard 3 --dry-run\n  pflex device discard 3 --yes"
    )]
    Discard {
        /// The device id, as shown by `device list`.
        id: u32,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Remove a device that holds no replicas. It must be formatted before a server can use it again.
    #[command(after_help = "Example:\n  pflex device remove 3 --yes")]
    Remove {
        /// The device id, as shown by `device list`.
        id: u32,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::List { sds, view } => list(env, &session, sds, &view).await,
        Verb::Stats { sds, view } => device_stats::show(env, &session, sds, &view).await,
        Verb::Add { id, pool, if_not_exists } => {
            let what = format!("add device {id} to pool {pool}");
            let request = AssignDeviceRequest { request: None, device_id: id, pool, if_not_exists };
            session.change(&what, Admin::assign_device, request).await?;
            env.print(&Document::One(find(&session, id).await?))
        }
        Verb::Convert(args) => convert::run(env, &session, args).await,
        Verb::Drain { id, how } => {
            drain::run(env, &session, &DrainTarget::Device(id), &how).await?;
            env.print(&Document::One(find(&session, id).await?))
        }
        Verb::Reset { id, as_it_is, confirm } => reset(&session, id, as_it_is, confirm).await,
        Verb::Discard { id, confirm } => discard(&session, id, confirm).await,
        Verb::Remove { id, confirm } => {
            find(&session, id).await?;
            let what = format!("remove device {id}");
            let request = RemoveDeviceRequest { request: None, device_id: id };
            let remove = async |session: &Session| session.change(&what, Admin::remove_device, request).await;
            if run_confirmed(&session, confirm, &what, &id.to_string(), remove).await?.is_some() {
                eprintln!("device {id} is removed");
            }
            Ok(())
        }
    }
}

/// Resets a device that its server refuses to use, after showing what would be lost and asking for confirmation.
async fn reset(session: &Session, id: u32, as_it_is: bool, confirm: ConfirmArgs) -> Result<(), Failure> {
    let what = format!("reset device {id}");
    let preview = ResetDeviceRequest { request: None, device_id: id, dry_run: true, as_it_is };
    let impact = session.change(&what, Admin::reset_device, preview).await?;
    eprintln!("server {} refuses {}: {}", impact.sds, impact.path, impact.refused);
    let lost = match impact.needed.len() {
        0 => "no data is lost: every placement group on it is served by another replica".to_owned(),
        groups => format!(
            "{groups} placement groups have no other serving replica, and volumes {} have data in them",
            impact.volumes.join(", ")
        ),
    };
    let action = match as_it_is {
        true => {
            format!("serve the older files of device {id} on server {} and lose all later writes ({lost})", impact.sds)
        }
        false => format!("permanently erase device {id} on server {} ({lost})", impact.sds),
    };
    let request = ResetDeviceRequest { request: None, device_id: id, dry_run: false, as_it_is };
    let reset = async |session: &Session| session.change(&what, Admin::reset_device, request).await;
    if run_confirmed(session, confirm, &action, &id.to_string(), reset).await?.is_some() {
        let becomes = if as_it_is { "serves its older files" } else { "is reinitialized as empty" };
        eprintln!(
            "device {id} {becomes} once server {} applies the reset, within seconds if it is running",
            impact.sds
        );
    }
    Ok(())
}

/// Removes a device of a coded pool with its shards, after showing what is at risk and asking for confirmation.
async fn discard(session: &Session, id: u32, confirm: ConfirmArgs) -> Result<(), Failure> {
    let what = format!("discard device {id}");
    find(session, id).await?;
    let risk = session.run(&what, async |admin| admin.discard_warning(id).await).await?;
    let risk = risk.as_deref().unwrap_or("no placement group needs its shards");
    let request = RemoveDeviceRequest { request: None, device_id: id };
    let discard = async |session: &Session| session.change(&what, Admin::discard_device, request).await;
    if run_confirmed(session, confirm, &format!("{what} ({risk})"), &id.to_string(), discard).await?.is_some() {
        eprintln!("device {id} is discarded; follow the rebuild with `pflex rebuild list`");
    }
    Ok(())
}

/// Fetches the device's current state from the MDM, as an output row.
async fn find(session: &Session, id: u32) -> Result<Record, Failure> {
    let fresh = Freshness::Linearizable;
    let pools = Names::pools(session, fresh).await?;
    let reply = mdm_read!(session, "list devices", fresh, Admin.list_sds(list_all(fresh)))?;
    let mut rows = reply.sds.iter().flat_map(|row| {
        let server = row.sds.as_ref().map(|sds| sds.name.as_str()).unwrap_or_default();
        row.devices.iter().map(move |device| (device, server))
    });
    let found = rows.find(|(device, _)| device.id == id).map(|(device, server)| record(device, server, &pools));
    found.ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("device {id} does not exist"))
            .remedy("list devices with `pflex device list`")
    })
}

async fn list(env: &CommandEnv, session: &Session, sds: Option<String>, view: &ListArgs) -> Result<(), Failure> {
    view.show(env, session, (EntityKind::Device, "devices"), async || {
        let fresh = view.freshness();
        let pools = Names::pools(session, fresh).await?;
        let request = sds.as_ref().map_or_else(|| list_all(fresh), |name| list_named(fresh, name));
        let reply = mdm_read!(session, "list devices", fresh, Admin.list_sds(request))?;
        let mut records = Vec::new();
        for row in &reply.sds {
            let server = row.sds.as_ref().map(|sds| sds.name.as_str()).unwrap_or_default();
            records.extend(row.devices.iter().map(|device| record(device, server, &pools)));
        }
        Ok(records)
    })
    .await
}

fn record(device: &Device, server: &str, pools: &Names) -> Record {
    let converting = device.metadata.as_ref().filter(|it| it.location() == MetadataLocation::Converting);
    let disk = device.disk.clone().unwrap_or_default();
    let known = |text: String| Some(text).filter(|text| !text.is_empty());
    Record::new(device.id)
        .sorted_by(server)
        .column("id", "ID", device.id)
        .column("sds", "SDS", server)
        .column("pool", "POOL", Some(device.pool_id).filter(|id| *id != 0).map(|id| pools.name_of(id)))
        .column("path", "PATH", &device.path)
        .column("in_service", "IN SERVICE", device.alive)
        .column("draining", "DRAINING", device.draining_since_ms.is_some())
        .hidden("draining_since", device.draining_since_ms.map_or(Value::Null, Value::Time))
        .column("capacity_bytes", "CAPACITY", Value::Bytes(device.capacity_bytes))
        .column("incarnation", "INCARNATION", device.incarnation)
        .column(
            "slow",
            "SLOW",
            Some(&device.slow).filter(|why| !why.is_empty()).map_or(Value::Null, |why| Value::from(why.as_str())),
        )
        .column("metadata", "METADATA", device.metadata_location().map(MetadataLocation::label))
        .wide("converted_percent", "CONVERTED %", converting.map(|metadata| metadata.percent))
        .column("model", "MODEL", known(disk.model))
        .column("serial", "SERIAL", known(disk.serial))
        .column("disk_health", "HEALTH", device.disk_health().label())
        .wide("wear_percent", "WEAR %", disk.wear_percent)
        .wide("disk_health_detail", "DISK REPORT", known(disk.detail))
        .wide("refused", "REFUSED", Some(device.refused.as_str()).filter(|why| !why.is_empty()))
        .wide("uuid", "UUID", DeviceUuid::from_slice(&device.uuid).ok().map(|uuid| uuid.to_string()))
}
