//! `pflex volume`: block devices that clients see.

mod access;
mod chunks;
mod promise;
mod record;
mod relocate;
mod rotate_key;
mod serve;
pub(super) mod space;
mod unmap;

use std::{
    path::{Path, PathBuf},
    time::Instant,
};

use clap::{Subcommand, ValueEnum};
use pflex_common::{
    input::NewSize,
    volume_key::{ClientKey, KeyError, KeyRing},
};
use pflex_proto::pb::{
    CloneVolumeRequest, CreateVolumeRequest, DeleteRequest, LimitMappingRequest, MapVolumeIfRequest, RenameRequest,
    ResizeVolumeRequest, ShrinkVolumeRequest, TokenMode, Volume, admin_client::AdminClient,
    snapshots_client::SnapshotsClient,
};

use super::{
    Target, Tool,
    complete::Of,
    names::{all, one, only},
    snapshot,
    transfer::{export, import},
    view::ViewArgs,
};
use crate::{
    client::{Freshness, Session, ask, change},
    confirm::{ConfirmArgs, confirmed},
    error::{Exit, Failure},
    output::Document,
    units::{format_size, parse_new_size, parse_rate, parse_volume_size},
};
use record::Lookup;
pub(crate) use record::warn_without_data;
pub(super) use unmap::revoked;

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    pub(super) verb: Verb,
}

/// How IO on the volume is authorised.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// One token for any IO for a minute, renewed in the background.
    Lease,
    /// One token for each IO.
    PerIo,
}

/// What a mapping allows.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rights {
    /// Read and write.
    Rw,
    /// Read only.
    Ro,
}

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Make a volume.
    #[command(after_help = "Example:\n  pflex volume create db --size 10GiB --pool default")]
    Create {
        name: String,
        /// Like 512MiB, 10GB or 1.5T; rounded up to a multiple of 4KiB.
        #[arg(long, value_parser = parse_volume_size)]
        size: u64,
        /// Where its space comes from.
        #[arg(long, default_value = "default", add = Of::Pools.candidates())]
        pool: String,
        /// How IO is authorised: by a token that is renewed each 15 s, or by one for each operation, signed and recorded by the
        /// MDM leader before the operation starts. That costs a command of the quorum for each batch of operations, and IO
        /// stops while no leader answers.
        #[arg(long, value_enum, default_value_t = Mode::Lease)]
        token_mode: Mode,
        /// Encrypt it with the first key of this file, which its clients need in their `volume_key_file`. No server sees it.
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        /// Succeed if it exists already with these properties.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Make a volume with the content of a snapshot, or of a volume as it is now. Nothing is copied.
    #[command(after_help = "Example:\n  pflex volume clone db@monday db-test")]
    Clone {
        #[arg(add = Of::Volumes.candidates())]
        source: String,
        name: String,
    },
    /// List the volumes, without their snapshots.
    #[command(after_help = "Example:\n  pflex volume list -o json")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show one.
    #[command(after_help = "Example:\n  pflex volume show db")]
    Show {
        #[arg(add = Of::Volumes.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Give it another name.
    #[command(after_help = "Example:\n  pflex volume rename db db-old")]
    Rename {
        #[arg(add = Of::Volumes.candidates())]
        name: String,
        new_name: String,
    },
    /// Make it larger or smaller, while it is in use. Shrink the file system on it first.
    #[command(after_help = "Example:\n  pflex volume resize db --size 20GiB")]
    Resize {
        #[arg(add = Of::Volumes.candidates())]
        name: String,
        /// The new size, like 20GiB, or an increase, like +5G; rounded up to a multiple of 4KiB.
        #[arg(long, value_parser = parse_new_size)]
        size: NewSize,
        /// Shrink it even if data was written beyond the new end.
        #[arg(long)]
        discard_data: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Move it with its snapshots to another pool, while it is in use.
    #[command(after_help = "Example:\n  pflex volume move db --pool fast --wait")]
    Move(relocate::MoveArgs),
    /// Give a clone its own copy of the data that it shares with other volumes, while it is in use.
    #[command(after_help = "Example:\n  pflex volume flatten db-test --wait")]
    Flatten(relocate::FlattenArgs),
    /// Show it to a client, which then serves it as an NBD export of its name. Mapping it again changes only what is named.
    #[command(after_help = "Example:\n  pflex volume map db sdc1 --access ro")]
    Map {
        #[arg(add = Of::Volumes.candidates())]
        volume: String,
        #[arg(add = Of::Clients.candidates())]
        sdc: String,
        /// What the client may do [default for a new mapping: rw, and ro for a read-only snapshot].
        #[arg(long, value_enum)]
        access: Option<Rights>,
        /// IOs per second at most; 0 for no limit.
        #[arg(long)]
        iops: Option<u64>,
        /// Bytes per second at most, like 100MB/s; 0 for no limit.
        #[arg(long, value_parser = parse_rate)]
        bandwidth: Option<u64>,
        /// Refuse if it is mapped to another client.
        #[arg(long)]
        exclusive: bool,
        /// Return when the client serves it: what is mapped is known to the client a moment later. And where it takes the
        /// right to write away, wait longer than --timeout for servers that cannot be reached, as `unmap` does.
        #[arg(long)]
        wait: bool,
    },
    /// Show or set the most that any mapping of it may allow.
    #[command(after_help = "Example:\n  pflex volume access-limit golden-image ro")]
    AccessLimit {
        #[arg(add = Of::Volumes.candidates())]
        volume: String,
        limit: Option<Rights>,
    },
    /// Change how much a client may do with it; what is not named stays. Holds at once, also for what waits already.
    #[command(after_help = "Example:\n  pflex volume limits db sdc1 --iops 500 --bandwidth 50MiB")]
    Limits {
        #[arg(add = Of::Volumes.candidates())]
        volume: String,
        #[arg(add = Of::Clients.candidates())]
        sdc: String,
        /// IOs per second at most; 0 for no limit.
        #[arg(long, required_unless_present = "bandwidth")]
        iops: Option<u64>,
        /// Bytes per second at most, like 100MB/s; 0 for no limit.
        #[arg(long, value_parser = parse_rate)]
        bandwidth: Option<u64>,
    },
    /// Take it away from a client; returns when no IO with the old authorisation can happen any more.
    #[command(after_help = "Example:\n  pflex volume unmap db sdc1 --wait")]
    Unmap {
        #[arg(add = Of::Volumes.candidates())]
        volume: String,
        #[arg(add = Of::Clients.candidates())]
        sdc: String,
        /// While a server cannot be reached, wait longer than --timeout: until the last token it accepts has expired, a
        /// little more than a minute at most.
        #[arg(long)]
        wait: bool,
        /// Do not ask, though applications have it open.
        #[arg(long)]
        yes: bool,
    },
    /// Remove it and its data.
    #[command(after_help = "Example:\n  pflex volume delete db --yes")]
    Delete {
        #[arg(add = Of::Volumes.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Write a snapshot, or what changed since another one, to a file with checksums.
    #[command(after_help = "Examples:\n  pflex volume export db@monday monday.pfx\n  \
                            pflex volume export db@tuesday --since monday | zstd > tuesday.pfx.zst")]
    Export(export::Args),
    /// Make a volume of exported files. It appears only if all of them are whole.
    #[command(after_help = "Example:\n  pflex volume import db-copy monday.pfx tuesday.pfx")]
    Import(import::Args),
    /// Wrap the keys of encrypted volumes with a new key, while they are in use. No data is rewritten.
    #[command(after_help = "Examples:\n  pflex volume rotate-key --all --key-file /etc/pflex/volumes.key\n  \
                            pflex volume rotate-key payroll --key-file new.key --old-key-file old.key")]
    RotateKey(rotate_key::Args),
    /// Show where its chunks are.
    #[command(after_help = "Example:\n  pflex volume chunks db --first 0 --count 16")]
    Chunks(chunks::Args),
}

pub(super) async fn run(verb: Verb, tool: &Tool) -> Result<(), Failure> {
    let session = tool.session()?;
    match verb {
        Verb::Create { name, size, pool, token_mode, key_file, if_not_exists } => {
            let what = format!("create volume {name}");
            let keys = key_file.as_deref().map(KeyRing::load).transpose().map_err(key_failure)?;
            let wrapped_key = keys.as_ref().and_then(KeyRing::first).map(ClientKey::new_volume_key).transpose();
            let token_mode = match token_mode {
                Mode::Lease => TokenMode::Lease,
                Mode::PerIo => TokenMode::PerIo,
            };
            let request = CreateVolumeRequest {
                request: None,
                name,
                pool,
                size_bytes: size,
                token_mode: token_mode.into(),
                if_not_exists,
                wrapped_key: wrapped_key.map_err(key_failure)?.unwrap_or_default(),
            };
            let volume = change!(session, &what, AdminClient.create_volume(request))?;
            check_size(&what, &volume, size)?;
            keys.map_or(Ok(()), |keys| check_key(&what, &volume, &keys))?;
            promise::check(&session, &volume).await;
            print(tool, &session, &volume).await
        }
        Verb::Clone { source, name } => {
            let (session, what) = (snapshot::patient(tool, &session), format!("clone {source} as volume {name}"));
            let request = CloneVolumeRequest { request: None, source, name };
            let volume = change!(session, &what, SnapshotsClient.clone_volume(request))?;
            promise::check(&session, &volume).await;
            print(tool, &session, &volume).await
        }
        Verb::Move(args) => relocate::move_volume(tool, &session, args).await,
        Verb::Flatten(args) => relocate::flatten(tool, &session, args).await,
        Verb::List { view } => {
            view.show(tool, async || {
                let fresh = view.freshness();
                let names = Lookup::load(&session, fresh).await?;
                let mut reply = ask!(session, "list volumes", fresh, AdminClient.list_volumes(all(fresh)))?;
                reply.volumes.retain(|volume| volume.snapshot_of == 0);
                let without_data = reply.volumes.iter().filter(|volume| volume.without_data);
                warn_without_data(without_data.map(|volume| volume.name.as_str()));
                let records = reply.volumes.iter().map(|volume| space::allocation(names.record(volume), volume));
                Ok(Document::List("volumes", records.collect()))
            })
            .await
        }
        Verb::Show { name, view } => {
            view.show(tool, async || {
                let fresh = view.freshness();
                let volume = find(&session, fresh, "show", &name).await?;
                let record = Lookup::load(&session, fresh).await?.record(&volume);
                Ok(Document::One(space::added(record, &session, fresh, &volume).await?))
            })
            .await
        }
        Verb::Rename { name, new_name } => {
            let what = format!("rename volume {name} to {new_name}");
            let request = RenameRequest { request: None, name, new_name };
            let volume = change!(session, &what, AdminClient.rename_volume(request))?;
            print(tool, &session, &volume).await
        }
        Verb::Resize { name, size, discard_data, confirm: args } => {
            resize(tool, &session, name, size, discard_data, args).await
        }
        Verb::Map { volume, sdc, access, iops, bandwidth, exclusive, wait } => {
            let started = Instant::now();
            let what = format!("map volume {volume} to {sdc}");
            let request = MapVolumeIfRequest {
                volume,
                sdc: sdc.clone(),
                iops_limit: iops,
                bandwidth_limit: bandwidth,
                exclusive,
                ..Default::default()
            };
            let reply = access::map(&session, &what, request, access).await?;
            unmap::revoked(&session, &what, ("mapped read-only", "writes"), started, &reply, wait).await?;
            let volume = reply.volume.unwrap_or_default();
            if wait {
                serve::wait(&session, &what, &volume, &sdc).await?;
            }
            promise::warn_shared(&volume);
            print(tool, &session, &volume).await
        }
        Verb::AccessLimit { volume, limit } => access::limit(tool, &session, volume, limit).await,
        Verb::Limits { volume, sdc, iops, bandwidth } => {
            let what = format!("limit volume {volume} at {sdc}");
            let request =
                LimitMappingRequest { request: None, volume, sdc, iops_limit: iops, bandwidth_limit: bandwidth };
            let volume = change!(session, &what, AdminClient.limit_mapping(request))?;
            print(tool, &session, &volume).await
        }
        Verb::Unmap { volume, sdc, wait, yes } => unmap::run(tool, &session, volume, sdc, (wait, yes)).await,
        Verb::Delete { name, confirm: args } => {
            let volume = find(&session, Freshness::Linearizable, "delete", &name).await?;
            let action = format!("remove volume {name} ({}) and its data", format_size(volume.size_bytes));
            let (what, request) =
                (format!("delete volume {name}"), DeleteRequest { request: None, name: name.clone() });
            let delete = async |session: &Session| change!(session, &what, AdminClient.delete_volume(request));
            if confirmed(&session, args, &action, &name, delete).await?.is_some() {
                eprintln!("volume {name} is deleted");
                if snapshot::list(&session, Freshness::Linearizable, &name, None)
                    .await
                    .is_ok_and(|left| !left.is_empty())
                {
                    eprintln!("its snapshots stay and keep their space: `pflex snapshot list {name}`");
                }
            }
            Ok(())
        }
        Verb::Export(args) => export::run(args, &session).await,
        Verb::Import(args) => {
            print(tool, &session, &import::run(args, &snapshot::patient(tool, &session)).await?).await
        }
        Verb::RotateKey(args) => rotate_key::run(args, tool, &session).await,
        Verb::Chunks(args) => chunks::run(args, tool, &session).await,
    }
}

/// Growing is harmless; shrinking is asked about like a deletion.
async fn resize(
    tool: &Tool,
    session: &Session,
    name: String,
    size: NewSize,
    discard_data: bool,
    args: ConfirmArgs,
) -> Result<(), Failure> {
    let before = find(session, Freshness::Linearizable, "resize", &name).await?.size_bytes;
    let size = size.resolve(before);
    let (old, new) = (format_size(before), format_size(size));
    let what = format!("resize volume {name}");
    let volume = if size < before {
        let action = format!("shrink volume {name} from {old} to {new} and discard the data beyond the new size");
        let request = ShrinkVolumeRequest { request: None, volume: name.clone(), size_bytes: size, discard_data };
        let shrink = async |session: &Session| change!(session, &what, SnapshotsClient.shrink(request));
        confirmed(&snapshot::patient(tool, session), args, &action, &name, shrink).await?
    } else {
        let action = format!("resize volume {name} from {old} to {new}");
        let request = ResizeVolumeRequest { request: None, name: name.clone(), size_bytes: size };
        let grow = async |session: &Session| change!(session, &what, AdminClient.resize_volume(request));
        confirmed(session, ConfirmArgs { yes: true, ..args }, &action, &name, grow).await?
    };
    let Some(volume) = volume else { return Ok(()) };
    if size > before {
        promise::check(session, &volume).await;
    }
    print(tool, session, &volume).await
}

/// A new volume's key, which only clients can unwrap.
pub(super) fn new_key(file: &Path) -> Result<Vec<u8>, Failure> {
    ClientKey::load(file).and_then(|key| key.new_volume_key()).map_err(key_failure)
}

fn key_failure(error: KeyError) -> Failure {
    Failure::new(Exit::Usage, error.to_string()).cause(error)
}

/// With `--if-not-exists` the volume may be an older one, which these keys must open.
fn check_key(what: &str, volume: &Volume, keys: &KeyRing) -> Result<(), Failure> {
    if keys.unwrap(&volume.wrapped_key).is_ok() {
        return Ok(());
    }
    let state = if volume.wrapped_key.is_empty() { "is not encrypted" } else { "is encrypted with another key" };
    Err(Failure::new(Exit::Conflict, format!("{what}: it exists and {state}")).remedy("choose another name"))
}

/// "If it does not exist" is about this very volume: a script that asked for another size must not go on with this one.
fn check_size(what: &str, volume: &Volume, asked: u64) -> Result<(), Failure> {
    if volume.size_bytes == asked {
        return Ok(());
    }
    let (is, wish) = (volume.size_bytes, asked);
    Err(Failure::new(Exit::Conflict, format!("{what}: it exists with {is} bytes, not {wish}"))
        .remedy("choose another name, or use `volume resize`"))
}

async fn find(session: &Session, fresh: Freshness, action: &str, name: &str) -> Result<Volume, Failure> {
    let what = format!("{action} volume {name}");
    let reply = ask!(session, &what, fresh, AdminClient.list_volumes(one(fresh, name)))?;
    only(reply.volumes, "volume", name)
}

/// The volume as a change left it. The change is done, so a failure to look up names must not turn it into an error.
async fn print(tool: &Tool, session: &Session, volume: &Volume) -> Result<(), Failure> {
    let names = Lookup::load(session, Freshness::Linearizable).await.unwrap_or_default();
    tool.print(&Document::One(names.record(volume)))
}
