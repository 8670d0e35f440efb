//! `pflex volume rotate-key`: wraps the keys of encrypted volumes with a new key. No data is rewritten.
//!
//! The keys are unwrapped and wrapped here, so no server sees one. Each volume changes in one step together with its
//! snapshots and clones. After an interruption every volume has the old or the new key, and running the command again
//! does the rest.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::{Duration, Instant},
};

use pflex_admin::{Admin, mdm_read};
use pflex_common::volume_wrapping_keys::{ClientKey, KeyRing};
use pflex_mdm_core::state::limits::MAX_REWRAPPED_KEYS;
use pflex_proto::pb::{ListClientKeysRequest, RewrapKeysRequest, RewrappedKey, Volume};

use super::{CommandEnv, NameKind, find, key_failure};
use crate::{
    base::error::{Exit, Failure},
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
    output::{Document, Record},
};

const FRESH: Freshness = Freshness::Linearizable;
/// A client needs up to a second to reload its key file, and another one to report its keys to the MDM. This holds
/// only up to 1,000 clients; with more, they report less often (up to every 10 s).
const REPORT_DELAY: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("which").required(true))]
pub(in crate::cli) struct Args {
    /// The volumes to rotate, each with all snapshots and clones that share its key.
    #[arg(group = "which", add = NameKind::Volumes.candidates())]
    volumes: Vec<String>,
    /// Rotate every volume, snapshot and clone that one of the given keys opens.
    #[arg(long, group = "which")]
    all: bool,
    /// A file with the new key on the first line and the old keys below it.
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
    /// An additional file with old keys. Repeatable.
    #[arg(long, value_name = "FILE")]
    old_key_file: Vec<PathBuf>,
    /// Continue even if a client with one of the volumes mapped has not reported the new key.
    #[arg(long)]
    force: bool,
    /// List which key each volume has, run the checks, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

/// Which of the keys given on the command line wraps a volume's encryption key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wrapping {
    New,
    Old,
    Unknown,
}

/// The new and old key-encryption keys that the user gave for a rotation of volume keys.
struct Keys<'a> {
    ring: &'a KeyRing,
    new: &'a ClientKey,
}

pub(super) async fn run(args: Args, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    session.require_whole_cluster("rotate keys").await?;
    let mut ring = KeyRing::load(&args.key_file).map_err(key_failure)?;
    for file in &args.old_key_file {
        ring.append(KeyRing::load(file).map_err(key_failure)?);
    }
    let keys = Keys { ring: &ring, new: ring.first().expect("a key file has at least one key") };
    let before = select(session, &args, &keys).await?;
    let stale: Vec<&Volume> = before.iter().filter(|volume| keys.wrapping(volume) == Wrapping::Old).collect();
    if !args.force {
        check_clients(session, &stale, keys.new).await?;
    }
    let mut rewrapped = BTreeMap::new();
    for volume in &stale {
        let new = ring.unwrap(&volume.wrapped_key).and_then(|key| keys.new.wrap(&key)).map_err(key_failure)?;
        rewrapped.insert(volume.wrapped_key.clone(), new);
    }
    let rewrapped: Vec<_> = rewrapped.into_iter().map(|(old, new)| RewrappedKey { old, new }).collect();
    let mut count = 0;
    let changing = if args.dry_run { session.dry_run() } else { session.clone() };
    for batch in rewrapped.chunks(MAX_REWRAPPED_KEYS) {
        let request = RewrapKeysRequest { request: None, keys: batch.to_vec() };
        let unfinished =
            |failure: Failure| failure.add_remedy(Some("keep the old key until this command succeeds".to_owned()));
        count += changing.change("rotate volume keys", Admin::rewrap_keys, request).await.map_err(unfinished)?.volumes;
    }
    let after = if args.dry_run { before.clone() } else { select(session, &args, &keys).await? };
    env.print(&Document::List("encrypted volumes", after.iter().map(|volume| keys.record(volume)).collect()))?;
    let now_ms = pflex_common::clock::wall_ms();
    let stays_old = |volume: &&Volume| !args.dry_run || volume.protected_until_ms > now_ms;
    let left: Vec<_> = after.iter().filter(|volume| keys.wrapping(volume) == Wrapping::Old).filter(stays_old).collect();
    match args.dry_run {
        true => {
            eprintln!("would rotate the key of {} volumes and snapshots; nothing was done", stale.len() - left.len())
        }
        false => eprintln!("rotated the key of {count} volumes and snapshots"),
    }
    let replications = mdm_read!(session, "list replications", FRESH, Replications.list(list_all(FRESH)))?.replications;
    let rotated: BTreeSet<u64> = stale.iter().map(|volume| volume.id).collect();
    let affected = replications.iter().filter(|it| it.volumes.iter().any(|volume| rotated.contains(&volume.volume_id)));
    for peer in affected.map(|it| &it.peer).collect::<BTreeSet<_>>() {
        eprintln!(
            "warning: give the new key to the clients of peer {peer} too, and keep the old one until it is healthy"
        );
    }
    let unknown: Vec<_> = after.iter().filter(|volume| keys.wrapping(volume) == Wrapping::Unknown).collect();
    if !unknown.is_empty() {
        eprintln!(
            "warning: none of the given keys opens {}; keep the key that does, or the data cannot be decrypted",
            summarize_names(&unknown)
        );
    }
    if left.is_empty() {
        return Ok(());
    }
    let cause = match left.iter().all(|volume| volume.protected_until_ms != 0) {
        true => "a protected snapshot cannot be changed",
        false => "it was created or changed during the rotation",
    };
    Err(Failure::new(
        Exit::Conflict,
        format!("key rotation is incomplete: the old key still wraps {}: {cause}", summarize_names(&left)),
    )
    .remedy("keep the old key, and run this command again once no snapshot is protected"))
}

impl Keys<'_> {
    fn wrapping(&self, volume: &Volume) -> Wrapping {
        match (self.new.unwrap(&volume.wrapped_key), self.ring.unwrap(&volume.wrapped_key)) {
            (Ok(_), _) => Wrapping::New,
            (Err(_), Ok(_)) => Wrapping::Old,
            (Err(_), Err(_)) => Wrapping::Unknown,
        }
    }

    fn record(&self, volume: &Volume) -> Record {
        let key = match self.wrapping(volume) {
            Wrapping::New => "new",
            Wrapping::Old => "old",
            Wrapping::Unknown => "unknown",
        };
        Record::named(&volume.name).column("name", "NAME", &volume.name).column("key", "KEY", key)
    }
}

/// Selects the encrypted volumes to rotate. Fails if the given keys do not open a named volume, or open none at all.
async fn select(session: &Session, args: &Args, keys: &Keys<'_>) -> Result<Vec<Volume>, Failure> {
    let wrong_key = |what: &str| {
        Failure::new(Exit::Conflict, format!("none of the given keys opens {what}"))
            .remedy("put the old key below the new one in --key-file, or name it with --old-key-file")
    };
    let mut volume_keys = Vec::new();
    let mut trees = BTreeSet::new();
    for name in &args.volumes {
        let volume = find(session, FRESH, "rotate the key of", name).await?;
        if volume.wrapped_key.is_empty() {
            return Err(Failure::new(Exit::Conflict, format!("volume {name} is not encrypted"))
                .remedy("to encrypt it, export it and import it with --key-file"));
        }
        volume_keys.push(keys.ring.unwrap(&volume.wrapped_key).map_err(|_| wrong_key(&format!("volume {name}")))?);
        trees.insert(volume.vtree_id);
    }
    // Match by encryption key too: a flattened clone has left its origin's snapshot tree, but keeps the same key.
    let is_related = |volume: &Volume| {
        trees.contains(&volume.vtree_id)
            || keys.ring.unwrap(&volume.wrapped_key).is_ok_and(|key| volume_keys.contains(&key))
    };
    let mut volumes = mdm_read!(session, "list volumes", FRESH, Admin.list_volumes(list_all(FRESH)))?.volumes;
    volumes.retain(|volume| !volume.wrapped_key.is_empty() && (args.all || is_related(volume)));
    if !volumes.is_empty() && volumes.iter().all(|volume| keys.wrapping(volume) == Wrapping::Unknown) {
        return Err(wrong_key("any encrypted volume"));
    }
    Ok(volumes)
}

/// Fails if a client that has one of the volumes mapped has not reported the new key, and so would lose access.
async fn check_clients(session: &Session, volumes: &[&Volume], new: &ClientKey) -> Result<(), Failure> {
    let mut lacking: BTreeSet<u32> = volumes.iter().flat_map(|it| &it.mappings).map(|it| it.sdc_id).collect();
    let what = "ask which keys the clients hold for volume encryption";
    let started = Instant::now();
    loop {
        let clients = mdm_read!(session, what, FRESH, VolumeKeys.list_client_keys(ListClientKeysRequest {}))?.clients;
        for client in clients.iter().filter(|client| client.fingerprints.contains(&new.fingerprint())) {
            lacking.remove(&client.sdc_id);
        }
        if lacking.is_empty() {
            return Ok(());
        }
        if started.elapsed() >= REPORT_DELAY {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let rows = mdm_read!(session, what, FRESH, Admin.list_sdcs(list_all(FRESH)))?.sdcs;
    let clients = rows.into_iter().filter_map(|row| row.sdc).filter(|sdc| lacking.contains(&sdc.id));
    let names = clients.map(|sdc| sdc.name).collect::<Vec<_>>().join(", ");
    Err(Failure::new(Exit::Conflict, format!("no key was rotated: the new key is not reported by client {names}"))
        .remedy("add the new key to that client's `volume_key_file`; for a client that is stopped, give --force"))
}

/// Formats the first volume's name, and how many other volumes there are.
fn summarize_names(volumes: &[&Volume]) -> String {
    match volumes {
        [] => String::new(),
        [one] => one.name.clone(),
        [first, others @ ..] => format!("{} and {} more", first.name, others.len()),
    }
}
