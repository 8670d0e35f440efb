//! Erases a device from a raw disk. Only the start and the end are overwritten, so this is no secure erase.

use std::{
    fs::{File, OpenOptions},
    io::{self, Seek as _, SeekFrom},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    time::Duration,
};

use pflex_common::net::TlsContext;
use pflex_sds::{daemon::DiskContent, device::attached_volume, store::Superblock};
use rustix::fs::OFlags;

use super::{WipeArgs, all_servers};
use crate::{
    args::{
        options::Options,
        target::{Target, TopTarget},
    },
    base::{
        error::{Exit, Failure},
        trace::Trace,
    },
    connection::{
        address_cache::Members,
        session::{DEFAULT_TIMEOUT, Freshness, Session},
        status::fetch_status,
    },
    daemon::join_flags::is_disk,
    setup::block_on,
    terminal::confirm::confirm_local,
};

/// A server formats a disk only if this much of its start and of its end are zeros.
const FRONT_BYTES: usize = 4 << 20;
const END_BYTES: usize = 1 << 20;

pub(in crate::setup) fn wipe(args: WipeArgs, options: &Options, top: TopTarget, trace: Trace) -> Result<(), Failure> {
    let WipeArgs { disk, without_cluster, confirm, target } = args;
    let name = disk.display().to_string();
    let refusal = |why: &str| Failure::new(Exit::Conflict, format!("{name} is not wiped: {why}"));
    if disk.exists() && !is_disk(&disk) {
        return Err(refusal("it is no raw disk").remedy("delete a device file once its device is removed"));
    }
    if attached_volume::is_at(&disk) {
        return Err(refusal("it is an attached volume, not a disk"));
    }
    // The claim keeps a server from opening the disk between the checks and the writes.
    let claim = OpenOptions::new().write(true).custom_flags(OFlags::EXCL.bits().cast_signed()).open(&disk);
    let mut file = claim.map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => refusal("it is in use").remedy("see `pflex setup disks`"),
        _ => Failure::io(format!("open {name}"), error),
    })?;
    let device = match DiskContent::read(&disk).map_err(|error| refusal(&error.to_string()))? {
        DiskContent::Device(device) => device,
        DiskContent::Other => return Err(refusal("it holds data that is no pflex device")),
        DiskContent::Blank => {
            eprintln!("{name} is blank already");
            return Ok(());
        }
    };
    if !without_cluster {
        let timeout = options.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let need = block_on(need_for(&device, &top.merge(target), timeout, trace)).map_err(|failure| {
            // The cluster is there, so `--without-cluster` would be bad advice.
            if failure.exit() == Exit::NotAllowed {
                return failure;
            }
            let why = format!("{name} is not wiped: its cluster cannot be asked: {}", failure.without_remedy());
            let remedy =
                format!("name cluster {} with --mdm; if it is gone for good, give --without-cluster", device.cluster);
            Failure::new(failure.exit(), why).remedy(remedy)
        })?;
        if let Some(why) = need {
            return Err(refusal(&why));
        }
    }
    let action = format!("destroy device {} of cluster {} on {name}", device.device, device.cluster);
    if confirm_local(confirm, &action, &name)? {
        zero(&mut file).map_err(|error| Failure::io(format!("wipe {name}"), error))?;
        eprintln!("{name} is blank");
    }
    Ok(())
}

/// Says why the device's cluster may still need it.
async fn need_for(
    device: &Superblock,
    target: &Target,
    timeout: Duration,
    trace: Trace,
) -> Result<Option<String>, Failure> {
    let tls = TlsContext::plaintext();
    // Any other cluster would truthfully say that it does not know the device.
    let members = Members { cluster: Some(device.cluster), ..target.members(&tls)? };
    let session = Session::for_members(members, timeout, trace, &tls);
    let fresh = Freshness::Linearizable;
    if fetch_status(&session, fresh).await?.recovering {
        return Ok(Some("its cluster is recovering, and may not know yet that it needs the device".to_owned()));
    }
    let servers = all_servers(&session).await?;
    let listed = servers.iter().flat_map(|row| &row.devices).find(|it| it.uuid[..] == device.uuid.as_bytes()[..]);
    Ok(listed.map(|it| format!("it is device {} of its cluster; remove the device or its node first", it.id)))
}

/// The start goes last: an interrupted wipe then leaves a device, which can be wiped again.
fn zero(file: &mut File) -> io::Result<()> {
    let end = file.seek(SeekFrom::End(0))?;
    let zeros = vec![0; FRONT_BYTES];
    file.write_all_at(&zeros[..END_BYTES], end.saturating_sub(END_BYTES as u64))?;
    file.sync_all()?;
    file.write_all_at(&zeros, 0)?;
    file.sync_all()
}
