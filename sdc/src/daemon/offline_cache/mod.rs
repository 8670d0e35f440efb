//! The SDC's offline-start cache: its part of the map and its tokens, for restarting while no MDM answers.
//!
//! A process that uses cached tokens assumes the process id in them, so it must be the only one to do so (safety rule
//! S9). Unless all of the following hold, the files are removed and the process waits for an MDM:
//!
//! - The files name this directory's lock inode (the process holds the lock) and the kernel's current boot id. A copied
//!   directory has another inode, a cloned machine another boot id.
//! - They match the cluster and generation in the state file (S19), are readable only by their owner, and are intact.
//! - A token may still be valid: its lifetime and its grace (S41) have not passed since it was requested, by
//!   CLOCK_BOOTTIME. The servers check expiry by log time.
//! - The boot number is in the range of the registration that the files name, even after failed starts that never read
//!   them (see `cluster_id_and_boot_count`).
//!
//! The process registers as soon as an MDM answers. Either it gets a higher boot number, or another process has
//! registered meanwhile; only one of them gets tokens, and the other exits. Files removed by hand and put back while
//! a token is valid cannot be detected, so doing that to a directory in use is unsafe.
//!
//! Each file: magic `PFLEXKPT`, version (u32), CRC32C of what follows (u32), length of the JSON (u32), the JSON, and in
//! the map's file a `pflex.ClusterMap` as protobuf. Little endian. Replaced whole, at most twice a second.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pflex_common::clock::MonotonicTime;
use pflex_common::display::format_duration;
use pflex_common::durable_file::{self, DurableError};
use pflex_common::map::{ClusterMap, Watcher};
use pflex_common::shutdown::Shutdown;
use pflex_proto::auth::io_token::{KEY_SIZE, TokenKey};
use pflex_proto::ids::{ClusterGeneration, ClusterId, ProcessId, SdcId, VolumeId};
use pflex_proto::{internal_volume, pb};
use prost::Message as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tracing::warn;

use super::cluster_id_and_boot_count::{LockId, State};
use crate::engine::tokens::VolumeToken;

const MAGIC: [u8; 8] = *b"PFLEXKPT";
const VERSION: u32 = 1;
const HEADER: usize = 20;
const MAP: &str = "kept-map";
const TOKENS: &str = "kept-tokens";
const TOKEN_LIFETIME: Duration = Duration::from_millis(pflex_common::grace::TOKEN_LIFETIME_MS);
/// Minimum interval between writes of the SDC's cached cluster map and IO tokens.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// Why the cached cluster map and IO tokens cannot be used to start without the MDMs.
#[derive(Debug, thiserror::Error)]
pub(super) enum CacheError {
    #[error("there is no offline-start cache")]
    Missing,
    #[error(transparent)]
    File(#[from] DurableError),
    #[error("{path} has mode {mode:o}, so other users may have read it")]
    Mode { path: PathBuf, mode: u32 },
    #[error("{path} is damaged: {what}")]
    Damaged { path: PathBuf, what: &'static str },
    #[error("{path} has format version {found}, but this release supports only {VERSION}")]
    Newer { path: PathBuf, found: u32 },
    #[error("the offline-start cache was written before a reboot, or on another host")]
    OtherBoot,
    #[error("the cache was copied from another directory")]
    Copied,
    #[error("the offline-start cache belongs to another cluster, {0}")]
    OtherCluster(ClusterId),
    #[error(
        "the offline-start cache has cluster generation {theirs}, but this client has seen generation {ours} (a \
         restore from backup changes it)"
    )]
    OtherGeneration { theirs: ClusterGeneration, ours: ClusterGeneration },
    #[error("the cached cluster map and IO tokens were written by different processes")]
    MixedProcesses,
    #[error("the cached IO tokens have expired: the newest was requested {} ago", format_duration(*.0))]
    Expired(Duration),
    #[error("the client has restarted too often without reaching an MDM")]
    BootNumbersExhausted,
}

/// Identifies the SDC process that wrote the cached cluster map and IO tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    pub(super) cluster: ClusterId,
    pub(super) generation: ClusterGeneration,
    pub(super) sdc: u32,
    pub(super) process: ProcessId,
    /// The number of the MDM registration, which reserves the range of boot counter values that this process may use.
    registration: u64,
    lock: LockId,
    boot_id: String,
}

impl Owner {
    /// Identifies this registered SDC process as the writer of the cached cluster map and IO tokens.
    pub(super) fn new(state: &State, cluster: ClusterId, sdc: SdcId, process: ProcessId) -> Self {
        let lock = state.lock_id();
        let boot_id = boot_id();
        let generation = state.generation();
        let registration = state.registrations();
        Self { cluster, generation, sdc: sdc.0, process, registration, lock, boot_id }
    }
}

/// A cached IO token. Must never be logged.
#[derive(Clone, Serialize, Deserialize)]
struct CachedToken {
    volume: u64,
    token: Vec<u8>,
    key: [u8; KEY_SIZE],
    /// When the IO token was requested, by CLOCK_BOOTTIME.
    asked_ms: u64,
    /// Absent from the files of releases up to 0.5.0.
    #[serde(default)]
    grace_s: u32,
}

#[derive(Serialize, Deserialize)]
struct TokenFile {
    owner: Owner,
    tokens: Vec<CachedToken>,
}

#[derive(Serialize, Deserialize)]
struct MapFile {
    owner: Owner,
}

/// The cached cluster map and IO tokens with which an SDC starts while no MDM answers.
pub(super) struct OfflineCache {
    pub(super) owner: Owner,
    pub(super) map: ClusterMap,
    tokens: Vec<CachedToken>,
}

impl OfflineCache {
    /// Loads the cache from the directory of `state` if it is usable at `now`; otherwise removes it.
    pub(super) fn load(state: &State, now: MonotonicTime) -> Result<Self, CacheError> {
        let loaded = Self::load_from(&state.dir(), state, now);
        if loaded.is_err() {
            remove(&state.dir());
        }
        loaded
    }

    fn load_from(dir: &Path, state: &State, now: MonotonicTime) -> Result<Self, CacheError> {
        let (MapFile { owner }, map) = read_file::<MapFile>(&dir.join(MAP))?;
        let (TokenFile { owner: token_owner, tokens }, _) = read_file::<TokenFile>(&dir.join(TOKENS))?;
        if owner != token_owner {
            return Err(CacheError::MixedProcesses);
        }
        if owner.boot_id.is_empty() || owner.boot_id != boot_id() {
            return Err(CacheError::OtherBoot);
        }
        if owner.lock != state.lock_id() {
            return Err(CacheError::Copied);
        }
        if state.cluster() != Some(owner.cluster) {
            return Err(CacheError::OtherCluster(owner.cluster));
        }
        if state.generation() != owner.generation {
            return Err(CacheError::OtherGeneration { theirs: owner.generation, ours: state.generation() });
        }
        if state.registrations() != owner.registration {
            return Err(CacheError::BootNumbersExhausted);
        }
        let age = |token: &CachedToken| now.since(MonotonicTime::from_start(Duration::from_millis(token.asked_ms)));
        let youngest = tokens.iter().map(age).min().ok_or(CacheError::Missing)?;
        let is_valid = |token: &CachedToken| age(token) < TOKEN_LIFETIME + Duration::from_secs(token.grace_s.into());
        if !tokens.iter().any(is_valid) {
            return Err(CacheError::Expired(youngest));
        }
        let damaged = |what| CacheError::Damaged { path: dir.join(MAP), what };
        let map = pb::ClusterMap::decode(&map[..]).map_err(|_error| damaged("the cluster map cannot be decoded"))?;
        let map = ClusterMap::from_full(map).map_err(|_error| damaged("the cluster map is invalid"))?;
        let tokens = tokens.into_iter().filter(is_valid).collect();
        Ok(Self { owner, map, tokens })
    }

    pub(super) fn tokens(&self) -> impl Iterator<Item = VolumeToken> {
        self.tokens.iter().map(|token| VolumeToken {
            volume: VolumeId(token.volume),
            signed: token.token.clone(),
            key: TokenKey::from_bytes(token.key),
        })
    }
}

/// Removes the cached cluster map and IO tokens, so that the next start waits for an MDM.
pub(super) fn remove(dir: &Path) {
    for name in [TOKENS, MAP] {
        let _ = std::fs::remove_file(dir.join(name));
    }
}

/// Saves the cluster map and IO tokens of a running SDC, for a restart without the MDMs.
pub(super) struct CacheWriter {
    dir: PathBuf,
    owner: Mutex<Owner>,
    tokens: Mutex<HashMap<VolumeId, CachedToken>>,
    changed: Notify,
}

impl std::fmt::Debug for CacheWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CacheWriter").field("dir", &self.dir).field("owner", &self.owner).finish_non_exhaustive()
    }
}

impl CacheWriter {
    /// Creates the cache writer, seeded with any previously cached IO tokens.
    pub(super) fn new(dir: PathBuf, owner: Owner, cache: Option<&OfflineCache>) -> Arc<Self> {
        let tokens = cache.map(|cache| cache.tokens.clone()).unwrap_or_default();
        let tokens = Mutex::new(tokens.into_iter().map(|token| (VolumeId(token.volume), token)).collect());
        Arc::new(Self { dir, owner: Mutex::new(owner), tokens, changed: Notify::new() })
    }

    /// Records a new registration. A restart before this is written finds the old registration in the cache and waits
    /// for an MDM.
    pub(super) fn record_registration(&self, state: &State) {
        let mut owner = self.owner.lock().unwrap_or_else(PoisonError::into_inner);
        owner.generation = state.generation();
        owner.registration = state.registrations();
        drop(owner);
        self.changed.notify_one();
    }

    /// Caches IO tokens that were requested at `requested_at`.
    pub(super) fn record_tokens(&self, issued: &[VolumeToken], requested_at: MonotonicTime, grace_s: u32) {
        let asked_ms = requested_at.since_boot().as_millis() as u64;
        let mut tokens = self.tokens();
        for VolumeToken { volume, signed, key } in issued {
            let token = signed.clone();
            let key = *key.as_bytes();
            tokens.insert(*volume, CachedToken { volume: volume.0, token, key, asked_ms, grace_s });
        }
        drop(tokens);
        self.changed.notify_one();
    }

    /// Saves each change of the cluster map or the IO tokens until `shutdown`.
    pub(super) async fn run(self: Arc<Self>, mut watcher: Watcher, shutdown: Shutdown) {
        let work = async {
            let mut map = Vec::new();
            let mut tokens = Vec::new();
            loop {
                let latest = watcher.borrow_and_update().clone();
                (map, tokens) = {
                    let cache_writer = Arc::clone(&self);
                    let written = tokio::task::spawn_blocking(move || {
                        cache_writer.write(latest.as_deref(), &mut map, &mut tokens);
                        (map, tokens)
                    });
                    written.await.unwrap_or_default()
                };
                tokio::time::sleep(WRITE_INTERVAL).await;
                tokio::select! {
                    () = self.changed.notified() => {}
                    changed = watcher.changed() => if changed.is_err() { self.changed.notified().await },
                }
            }
        };
        shutdown.run_until_cancelled(work).await;
    }

    /// Writes the cached cluster map and IO tokens to disk, each only if it changed since the last write.
    fn write(&self, map: Option<&ClusterMap>, last_map: &mut Vec<u8>, last_tokens: &mut Vec<u8>) {
        let Some(map) = map else { return };
        let owner = self.owner.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut subset = map.subset_for(SdcId(owner.sdc));
        // Internal volumes change every few seconds, and transfers need the MDMs anyway.
        subset.volumes.retain(|volume| !internal_volume::is_internal(&volume.name));
        let exports: HashSet<_> = subset.volumes.iter().map(|volume| VolumeId(volume.id)).collect();
        let tokens = {
            let mut cached = self.tokens();
            cached.retain(|volume, _| exports.contains(volume));
            let mut tokens: Vec<_> = cached.values().cloned().collect();
            tokens.sort_by_key(|token| token.volume);
            tokens
        };
        let map = encode_file(&MapFile { owner: owner.clone() }, &subset.encode_to_vec());
        let tokens = encode_file(&TokenFile { owner, tokens }, &[]);
        for (name, content, last) in [(MAP, map, last_map), (TOKENS, tokens, last_tokens)] {
            if content == *last {
                continue;
            }
            match durable_file::replace_private(&self.dir.join(name), &content) {
                Ok(()) => *last = content,
                // A failed cache write only prevents a start without MDMs; the next change retries.
                Err(error) => warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot write the offline-start cache; a restart will have to wait for an MDM"
                ),
            }
        }
    }

    fn tokens(&self) -> MutexGuard<'_, HashMap<VolumeId, CachedToken>> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

fn encode_file(json: &impl Serialize, rest: &[u8]) -> Vec<u8> {
    let json = serde_json::to_vec(json).expect("plain data serializes as JSON");
    let length = u32::try_from(json.len()).expect("the cache has a few kilobytes per volume").to_le_bytes();
    let crc = crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(&length), &json), rest);
    [&MAGIC[..], &VERSION.to_le_bytes(), &crc.to_le_bytes(), &length, &json, rest].concat()
}

fn read_file<T: DeserializeOwned>(path: &Path) -> Result<(T, Vec<u8>), CacheError> {
    use std::os::unix::fs::PermissionsExt as _;
    let mut content = durable_file::read_if_exists(path)?.ok_or(CacheError::Missing)?;
    let path = || path.to_owned();
    let mode = std::fs::metadata(path()).map_or(0, |file| file.permissions().mode() & 0o777);
    if mode & 0o077 != 0 {
        return Err(CacheError::Mode { path: path(), mode });
    }
    let damaged = |what| CacheError::Damaged { path: path(), what };
    let word = |at: usize| Some(u32::from_le_bytes(content.get(at..at + 4)?.try_into().ok()?));
    let (Some(version), Some(crc), Some(length)) = (word(8), word(12), word(16)) else {
        return Err(damaged("the file is too short"));
    };
    if content[..8] != MAGIC {
        return Err(damaged("wrong magic number"));
    }
    if version != VERSION {
        return Err(CacheError::Newer { path: path(), found: version });
    }
    if crc != crc32c::crc32c(&content[16..]) {
        return Err(damaged("checksum mismatch"));
    }
    let end = HEADER.saturating_add(length as usize);
    let json = content.get(HEADER..end).ok_or_else(|| damaged("invalid length"))?;
    let json = serde_json::from_slice(json).map_err(|_error| damaged("invalid JSON"))?;
    Ok((json, content.split_off(end)))
}

#[cfg(test)]
mod tests;
