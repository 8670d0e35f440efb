//! `pflex volume`: manages volumes and their mappings to clients.

mod chunk_placement;
mod delete;
mod differences;
mod manifest;
mod map_wait;
mod mapping;
pub(super) mod moves;
mod output_record;
pub(super) mod protection_columns;
mod resize;
mod rotate_key;
pub(super) mod space_columns;
mod unmap;
mod unused_mappings;
pub(super) mod warnings;

use std::{
    path::{Path, PathBuf},
    time::Instant,
};

use clap::{Subcommand, ValueEnum};
use output_record::Lookup;
use pflex_admin::{Admin, mdm_read};
use pflex_common::volume_wrapping_keys::{ClientKey, KeyError, KeyRing};
use pflex_proto::pb::{
    CloneVolumeRequest, CreateVolumeRequest, EntityKind, LimitMappingRequest, MapVolumeIfRequest, RenameRequest,
    TokenMode, Volume,
};

use super::{
    CommandEnv, attach,
    help::name_completion::NameKind,
    shared::{
        existing::Differences,
        label_selector::ListArgs,
        lookup::Names,
        view::{ViewArgs, WatchArgs},
    },
    snapshot,
    transfer::{export, import},
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::{format_size, parse_rate, parse_volume_size},
    },
    connection::{
        lists::{expect_one, list_all, list_named},
        session::{Freshness, Session},
    },
    output::Document,
    terminal::confirm::ConfirmArgs,
};
pub(crate) use output_record::warn_without_data;
pub(super) use unmap::wait_for_revocation;

/// How IO on the volume is authorised.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// One IO token covers all IO for a minute and is renewed in the background.
    Lease,
    /// Each read or write needs its own IO token.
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
    /// Create a volume.
    #[command(after_help = "Example:\n  pflex volume create db --size 10GiB --pool default")]
    Create {
        name: String,
        /// The size, like 512MiB, 10GB or 1.5T; rounded up to a multiple of 4KiB.
        #[arg(long, value_parser = parse_volume_size)]
        size: u64,
        /// The pool that stores the volume.
        #[arg(long, default_value = "default", add = NameKind::Pools.candidates())]
        pool: String,
        /// How IO is authorised: by a token renewed every 15 s, or by one token per operation, which the MDM leader
        /// signs and records before the operation starts. Per-IO tokens cost one Raft commit per batch of operations,
        /// and IO stops while there is no leader.
        #[arg(long, value_enum, default_value_t = Mode::Lease)]
        token_mode: Mode,
        /// Encrypt the volume with the first key in this file. Its clients need that key in their `volume_key_file`;
        /// servers never see it.
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        /// Succeed if the volume already exists with these properties.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Create a thin clone of a snapshot or of a volume's current content. No data is copied.
    #[command(after_help = "Example:\n  pflex volume clone db@monday db-test")]
    Clone {
        #[arg(add = NameKind::Volumes.candidates())]
        source: String,
        name: String,
    },
    /// List the volumes, without their snapshots.
    #[command(after_help = "Examples:\n  pflex volume list -o json\n  pflex volume list -l owner=billing,tier!=gold")]
    List {
        /// Only this project's volumes; '' for those without a project.
        #[arg(long, add = NameKind::Projects.candidates())]
        project: Option<String>,
        #[command(flatten)]
        view: ListArgs,
    },
    /// Show a volume.
    #[command(after_help = "Example:\n  pflex volume show db")]
    Show {
        #[arg(add = NameKind::Volumes.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Rename a volume.
    #[command(after_help = "Example:\n  pflex volume rename db db-old")]
    Rename {
        #[arg(add = NameKind::Volumes.candidates())]
        name: String,
        new_name: String,
    },
    /// Grow or shrink a volume online. Before shrinking it, shrink the file system on it.
    #[command(after_help = "Example:\n  pflex volume resize db --size 20GiB")]
    Resize(resize::Args),
    /// Move a volume and its snapshots to another pool, online. This also converts between copies and erasure coding.
    #[command(after_help = "Example:\n  pflex volume move db --pool fast --wait")]
    Move(moves::MoveArgs),
    /// Give a clone its own copy of the data that it shares with other volumes, online.
    #[command(after_help = "Example:\n  pflex volume flatten db-test --wait")]
    Flatten(moves::FlattenArgs),
    /// List the running moves and flattens.
    #[command(after_help = "Example:\n  pflex volume moves --watch")]
    Moves(WatchArgs),
    /// Print the Kubernetes PersistentVolume and claim for restored, failed-over or other existing volumes.
    #[command(after_help = "Examples:\n  pflex volume manifest --namespace shop\n  \
                            pflex volume manifest db --claim shop/orders")]
    Manifest(manifest::ManifestArgs),
    /// Map a volume to a client, which serves it as an NBD export of the same name. Mapping it again changes only the
    /// given options.
    #[command(after_help = "Example:\n  pflex volume map db sdc1 --access ro")]
    Map {
        #[arg(add = NameKind::Volumes.candidates())]
        volume: String,
        #[arg(add = NameKind::Clients.candidates())]
        sdc: String,
        /// The access mode [default for a new mapping: rw, or ro for a read-only snapshot or a standby volume].
        #[arg(long, value_enum)]
        access: Option<Rights>,
        /// Maximum IOPS; 0 for no limit.
        #[arg(long)]
        iops: Option<u64>,
        /// Maximum bytes per second, like 100MB/s; 0 for no limit.
        #[arg(long, value_parser = parse_rate)]
        bandwidth: Option<u64>,
        /// Fail if the volume is mapped to another client.
        #[arg(long)]
        exclusive: bool,
        /// Wait until the client serves the volume. When revoking write access, also wait beyond --timeout for
        /// unreachable servers, as `unmap` does.
        #[arg(long)]
        wait: bool,
    },
    /// Make a volume a block device of this host, and print its path. Maps it to this host's client if need be. IO
    /// waits while the client restarts or the cluster is unreachable. Requires root.
    #[command(after_help = "Examples:\n  sudo pflex volume attach db\n  \
                            sudo pflex volume attach db --persistent --io-deadline 5m\n  \
                            sudo pflex volume attach db --take-over\n  \
                            sudo pflex volume attach db@monday --read-only")]
    Attach(attach::AttachArgs),
    /// Remove a volume's block device from this host, and the mapping if `attach` made it. Requires root.
    #[command(after_help = "Example:\n  sudo pflex volume detach db")]
    Detach(attach::DetachArgs),
    /// List the volumes that are attached on this host. Requires root.
    #[command(after_help = "Example:\n  sudo pflex volume attachments --watch")]
    Attachments(WatchArgs),
    /// Show or set the highest access mode that a mapping of the volume may have.
    #[command(after_help = "Example:\n  pflex volume access-limit golden-image ro")]
    AccessLimit {
        #[arg(add = NameKind::Volumes.candidates())]
        volume: String,
        limit: Option<Rights>,
    },
    /// Change the IOPS and bandwidth limits of a volume or of one mapping. Omitted limits are kept; changes apply at
    /// once, also to queued IO.
    #[command(
        after_help = "Examples:\n  pflex volume limits db --iops 500\n  pflex volume limits db sdc1 --bandwidth 50MiB"
    )]
    Limits {
        #[arg(add = NameKind::Volumes.candidates())]
        volume: String,
        /// Only the mapping to this client, until it ends [default: each present and future mapping].
        #[arg(add = NameKind::Clients.candidates(), value_parser = clap::builder::NonEmptyStringValueParser::new())]
        sdc: Option<String>,
        /// Maximum IOPS; 0 for no limit.
        #[arg(long, required_unless_present = "bandwidth")]
        iops: Option<u64>,
        /// Maximum bytes per second, like 100MB/s; 0 for no limit.
        #[arg(long, value_parser = parse_rate)]
        bandwidth: Option<u64>,
    },
    /// Unmap a volume from a client. Returns once no server accepts that client's IO on it.
    #[command(after_help = "Examples:\n  pflex volume unmap db sdc1 --wait\n  pflex volume unmap db --unused")]
    Unmap(unmap::UnmapArgs),
    /// Delete volumes and their data. Every name must exist; if one volume cannot be deleted, the others still are.
    #[command(after_help = "Examples:\n  pflex volume delete db --yes\n  pflex volume delete test1 test2 --dry-run")]
    Delete {
        #[arg(required = true, value_name = "NAME", add = NameKind::Volumes.candidates())]
        names: Vec<String>,
        /// Also delete each volume's snapshots. If it or one of them cannot be deleted, they all stay.
        #[arg(long)]
        with_snapshots: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Export a snapshot, or its changes since another snapshot, to a checksummed file or a raw image.
    #[command(after_help = "Examples:\n  pflex volume export db@monday monday.pfx\n  \
                            pflex volume export db@tuesday --since monday | zstd > tuesday.pfx.zst\n  \
                            pflex volume export db@monday db.img --format raw\n  \
                            pflex volume export db db-sds1.img --replicas-of sds1")]
    Export(export::Args),
    /// Create a volume from export files or a raw image. It appears only if the import completes.
    #[command(after_help = "Examples:\n  pflex volume import db-copy monday.pfx tuesday.pfx\n  \
                            pflex volume import vm1 disk.img --format raw\n  \
                            xz -dc disk.img.xz | pflex volume import vm1 --format raw --size 10GiB")]
    Import(import::Args),
    /// Wrap the keys of encrypted volumes with a new key, while they are in use. No data is rewritten.
    #[command(after_help = "Examples:\n  pflex volume rotate-key --all --key-file /etc/pflex/volumes.key\n  \
                            pflex volume rotate-key payroll --key-file new.key --old-key-file old.key")]
    RotateKey(rotate_key::Args),
    /// Show the placement of a volume's chunks.
    #[command(after_help = "Example:\n  pflex volume chunks db --first 0 --count 16")]
    Chunks(chunk_placement::Args),
    /// List the chunks whose replicas differ although their checksums are valid.
    #[command(after_help = "Examples:\n  pflex volume differences\n  pflex volume differences db -o json")]
    Differences(differences::ListArgs),
    /// Resolve differences: overwrite the other replicas with those of one server. Unmount the volume first.
    #[command(after_help = "Examples:\n  pflex volume keep-replicas db sds2 --wait\n  \
                            pflex volume keep-replicas db sds1 --offset 64MiB --length 1MiB")]
    KeepReplicas(differences::KeepArgs),
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    // These verbs also work without a selected cluster.
    match verb {
        Verb::Attach(args) => Box::pin(attach::attach(args, env)).await,
        Verb::Detach(args) => attach::detach(args, env).await,
        Verb::Attachments(watch) => attach::list(&watch, env).await,
        verb => run_on_cluster(verb, env).await,
    }
}

async fn run_on_cluster(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Attach(_) | Verb::Detach(_) | Verb::Attachments(_) => unreachable!("`run` handles these verbs"),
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
                pool: pool.clone(),
                size_bytes: size,
                token_mode: token_mode.into(),
                if_not_exists,
                wrapped_key: wrapped_key.map_err(key_failure)?.unwrap_or_default(),
            };
            let volume = session.change(&what, Admin::create_volume, request).await?;
            check_size(&what, &volume, size)?;
            keys.map_or(Ok(()), |keys| check_key(&what, &volume, &keys))?;
            if if_not_exists && let Ok(pools) = Names::pools(&session, Freshness::Linearizable).await {
                let mode = |mode| if mode == TokenMode::PerIo { "per-io" } else { "lease" };
                Differences::default()
                    .of_object("pool", volume.pool_id, &pools, Some(pool.as_str()).filter(|pool| !pool.is_empty()))
                    .of("token-mode", mode(volume.token_mode()), Some(mode(token_mode)))
                    .of("encryption", !volume.wrapped_key.is_empty(), Some(key_file.is_some()))
                    .warn(&format!("volume {}", volume.name));
            }
            warnings::warn_if_overcommitted(&session, &volume).await;
            print(env, &session, &volume).await
        }
        Verb::Clone { source, name } => {
            let session = snapshot::with_barrier_timeout(env, &session);
            let what = format!("clone {source} as volume {name}");
            let request = CloneVolumeRequest { request: None, source: source.clone(), name };
            let volume = session.change(&what, Admin::clone_volume, request).await?;
            protection_columns::warn_if_pinned(&session, &[source]).await;
            warnings::warn_if_overcommitted(&session, &volume).await;
            print(env, &session, &volume).await
        }
        Verb::Move(args) => moves::move_volume(env, &session, args).await,
        Verb::Manifest(args) => manifest::print(env, &session, &args).await,
        Verb::Flatten(args) => moves::flatten(env, &session, args).await,
        Verb::Moves(watch) => watch.repeat(async || moves::list(env, &session).await).await,
        Verb::List { project, view } => {
            if let Some(name) = project.as_deref().filter(|name| !name.is_empty()) {
                crate::cli::project::find(&session, view.freshness(), name).await?;
            }
            view.show(env, &session, (EntityKind::Volume, "volumes"), async || {
                let fresh = view.freshness();
                let names = Lookup::load(&session, fresh).await?;
                let mut reply = mdm_read!(session, "list volumes", fresh, Admin.list_volumes(list_all(fresh)))?;
                reply.volumes.retain(|volume| volume.snapshot_of == 0);
                reply.volumes.retain(|volume| project.as_ref().is_none_or(|name| *name == volume.project));
                let without_data = reply.volumes.iter().filter(|volume| volume.without_data);
                warn_without_data(without_data.map(|volume| volume.name.as_str()));
                let has_standby = reply.volumes.iter().any(protection_columns::is_standby);
                let records = reply.volumes.iter().map(|volume| {
                    let record = space_columns::with_allocation(names.record(volume), volume);
                    protection_columns::with_standby(record, volume, has_standby)
                });
                Ok(records.collect())
            })
            .await
        }
        Verb::Show { name, view } => {
            view.show(env, async || {
                let fresh = view.freshness();
                let volume = find(&session, fresh, "show", &name).await?;
                let names = Lookup::load(&session, fresh).await?;
                let record = space_columns::with_usage(names.record(&volume), &session, fresh, &volume).await?;
                let record = protection_columns::with_protection(record, &session, fresh, &volume).await?;
                let own =
                    session.admin(fresh).await?.attributes(EntityKind::Volume, volume.id).await.unwrap_or_default();
                let record = names.with_limits(record, &volume, &own);
                let usage = session.leader().await?.usage_for_display(&volume).await;
                Ok(Document::One(attach::with_attachments(record, &usage)))
            })
            .await
        }
        Verb::Rename { name, new_name } => {
            let what = format!("rename volume {name} to {new_name}");
            let request = RenameRequest { request: None, name, new_name };
            let volume = session.change(&what, Admin::rename_volume, request).await?;
            print(env, &session, &volume).await
        }
        Verb::Resize(args) => resize::run(args, env, &session).await,
        Verb::Map { volume, sdc, access, iops, bandwidth, exclusive, wait } => {
            if access == Some(Rights::Ro) {
                unmap::warn_if_attached_writable(&session, &volume, &sdc).await?;
            }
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
            let reply = mapping::map(&session, &what, request, access).await?;
            unmap::wait_for_revocation(&session, &what, ("mapped read-only", "writes"), started, &reply, wait).await?;
            let volume = reply.volume.unwrap_or_default();
            if wait {
                map_wait::wait(&session, &what, &volume, &sdc).await?;
            }
            warnings::warn_shared(&volume);
            protection_columns::note_if_standby(&volume);
            print(env, &session, &volume).await
        }
        Verb::AccessLimit { volume, limit } => mapping::limit(env, &session, volume, limit).await,
        Verb::Limits { volume, sdc, iops, bandwidth } => {
            let on = sdc.as_ref().map(|sdc| format!(" on client {sdc}")).unwrap_or_default();
            let what = format!("set the IO limits of volume {volume}{on}");
            let sdc = sdc.unwrap_or_default();
            let request =
                LimitMappingRequest { request: None, volume, sdc, iops_limit: iops, bandwidth_limit: bandwidth };
            let volume = session.change(&what, Admin::limit_mapping, request).await?;
            let names = Lookup::load(&session, Freshness::Linearizable).await.unwrap_or_default();
            let own = session.leader().await?.attributes(EntityKind::Volume, volume.id).await.unwrap_or_default();
            env.print(&Document::One(names.with_limits(names.record(&volume), &volume, &own)))
        }
        Verb::Unmap(args) => unmap::run(args, env, &session).await,
        Verb::Delete { names, with_snapshots, confirm } => delete::run(&session, &names, with_snapshots, confirm).await,
        Verb::Export(args) => export::run(args, &session).await,
        Verb::Import(args) => {
            print(env, &session, &import::run(args, &snapshot::with_barrier_timeout(env, &session)).await?).await
        }
        Verb::RotateKey(args) => rotate_key::run(args, env, &session).await,
        Verb::Chunks(args) => chunk_placement::run(args, env, &session).await,
        Verb::Differences(args) => differences::list(args, env, &session).await,
        Verb::KeepReplicas(args) => differences::keep(args, env, &session).await,
    }
}

/// Generates a new volume key, wrapped so that only clients with the key file can unwrap it.
pub(super) fn new_key(file: &Path) -> Result<Vec<u8>, Failure> {
    ClientKey::load(file).and_then(|key| key.new_volume_key()).map_err(key_failure)
}

fn key_failure(error: KeyError) -> Failure {
    Failure::new(Exit::Usage, error.to_string()).cause(error)
}

/// With `--if-not-exists` the volume may already exist; the given keys must then unwrap its encryption key.
fn check_key(what: &str, volume: &Volume, keys: &KeyRing) -> Result<(), Failure> {
    if keys.unwrap(&volume.wrapped_key).is_ok() {
        return Ok(());
    }
    let state = if volume.wrapped_key.is_empty() { "is not encrypted" } else { "is encrypted with another key" };
    Err(Failure::new(Exit::Conflict, format!("{what}: the volume exists and {state}")).remedy("choose another name"))
}

/// With `--if-not-exists`, an existing volume of another size is an error, so that a script does not continue with it.
fn check_size(what: &str, volume: &Volume, requested_bytes: u64) -> Result<(), Failure> {
    if volume.size_bytes == requested_bytes {
        return Ok(());
    }
    // Print exact byte counts if the two sizes differ so little that they round to the same text.
    let (actual, requested) = match (format_size(volume.size_bytes), format_size(requested_bytes)) {
        (actual, requested) if actual != requested => (actual, requested),
        _ => (format!("{} bytes", volume.size_bytes), format!("{requested_bytes} bytes")),
    };
    Err(Failure::new(Exit::Conflict, format!("{what}: the volume exists with {actual}, not {requested}"))
        .remedy("choose another name, or use `pflex volume resize`"))
}

pub(super) async fn find(session: &Session, fresh: Freshness, action: &str, name: &str) -> Result<Volume, Failure> {
    let what = format!("{action} volume {name}");
    let reply = mdm_read!(session, &what, fresh, Admin.list_volumes(list_named(fresh, name)))?;
    expect_one(reply.volumes, "volume", name)
}

/// Prints the volume after a change. The change has succeeded, so a failed name lookup is not an error.
async fn print(env: &CommandEnv, session: &Session, volume: &Volume) -> Result<(), Failure> {
    let names = Lookup::load(session, Freshness::Linearizable).await.unwrap_or_default();
    env.print(&Document::One(names.record(volume)))
}
