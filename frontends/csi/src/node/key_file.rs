//! Adds the keys of staged volumes to the client's key file, and removes them again.
//!
//! A line that the plugin has added reads `KEY # volumes: ID ID ...`, and stays while it names a volume. The file
//! thus records which volumes need a key, and no key is stored anywhere else. Other lines are never changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use pflex_common::volume_wrapping_keys::{KeyRing, MAX_KEYS};
use pflex_proto::ids::VolumeId;
use rustix::fs::{Mode, OFlags};
use tonic::Status;
use zeroize::Zeroizing;

use super::cannot;

const USERS: &str = " # volumes:";
/// Far more than [`MAX_KEYS`] keys with the ids of all of a host's volumes.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// The client's `volume_key_file`, if the plugin was given one.
pub(super) struct KeyFile(Option<Mutex<PathBuf>>);

/// The keys in a node-stage Secret.
pub(super) struct Secret {
    ring: KeyRing,
    text: Zeroizing<String>,
}

impl Secret {
    pub(super) fn parse(text: Option<&Zeroizing<String>>) -> Result<Self, Status> {
        let text = text.cloned().ok_or_else(|| {
            Status::invalid_argument(
                "it is encrypted, and the request has no key; name a Secret with the entry `key` in the StorageClass's \
                 csi.storage.k8s.io/node-stage-secret-name and -namespace",
            )
        })?;
        let ring = KeyRing::parse(&text, Path::new("the entry `key` of the node-stage Secret"));
        Ok(Self { ring: ring.map_err(|error| Status::invalid_argument(error.to_string()))?, text })
    }

    pub(super) fn opens(&self, wrapped_key: &[u8]) -> bool {
        self.ring.unwrap(wrapped_key).is_ok()
    }
}

impl KeyFile {
    pub(super) fn new(path: Option<PathBuf>) -> Self {
        Self(path.map(Mutex::new))
    }

    /// Makes the Secret's keys the only ones that are kept for this volume.
    pub(super) fn add(&self, id: VolumeId, secret: &Secret) -> Result<(), Status> {
        if self.0.is_none() {
            return Err(Status::failed_precondition("it is encrypted, and the node plugin has no --volume-key-file"));
        }
        self.update(id, &secret.text)
    }

    /// Removes the keys that only this volume needs.
    pub(super) fn remove(&self, id: VolumeId) -> Result<(), Status> {
        self.update(id, "")
    }

    /// The volumes for which keys are kept.
    pub(super) fn ids(&self) -> Result<BTreeSet<VolumeId>, Status> {
        let Some(path) = &self.0 else { return Ok(BTreeSet::new()) };
        let path = path.lock().unwrap_or_else(PoisonError::into_inner);
        let text = read(&path).map_err(cannot("read", &*path))?;
        Ok(text.lines().filter_map(added_key).flat_map(|(_, users)| users).map(VolumeId).collect())
    }

    fn update(&self, id: VolumeId, keys: &str) -> Result<(), Status> {
        let Some(path) = &self.0 else { return Ok(()) };
        let path = path.lock().unwrap_or_else(PoisonError::into_inner);
        let old = read(&path).map_err(cannot("read", &*path))?;
        edit(&old, id.0, keys)?.map_or(Ok(()), |new| replace(&path, &new).map_err(cannot("write", &*path)))
    }
}

/// Returns the file's text with `keys` as the keys of volume `id`, or `None` if that changes nothing.
fn edit(text: &str, id: u64, keys: &str) -> Result<Option<Zeroizing<String>>, Status> {
    let before: BTreeMap<_, _> = text.lines().filter_map(added_key).collect();
    let mut added = before.clone();
    added.retain(|_, users| {
        users.remove(&id);
        !users.is_empty()
    });
    for key in keys.lines().filter_map(key_of) {
        added.entry(key).or_default().insert(id);
    }
    if added == before {
        return Ok(None);
    }
    let others = text.lines().filter(|line| added_key(line).is_none());
    let mut lines: Vec<_> = others.map(|line| Zeroizing::new(line.to_owned())).collect();
    for (key, users) in added {
        let users: String = users.iter().map(|id| format!(" {id}")).collect();
        lines.push(Zeroizing::new([key, USERS, &users].concat()));
    }
    let count = lines.iter().filter(|line| key_of(line).is_some()).count();
    if count == 0 {
        // The client ignores a file without keys, and would keep the removed one.
        lines.push(Zeroizing::new(format!("{:032x}{:032x} # unused", rand::random::<u128>(), rand::random::<u128>())));
    } else if count > MAX_KEYS && !keys.is_empty() {
        return Err(Status::resource_exhausted(format!(
            "this node's client would hold {count} encryption keys, and the limit is {MAX_KEYS}; run the pod on \
             another node, or let claims share a Secret"
        )));
    }
    Ok(Some(Zeroizing::new(lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect::<Vec<_>>().concat())))
}

fn key_of(line: &str) -> Option<&str> {
    Some(line.split('#').next()?.trim_start_matches('\u{feff}').trim()).filter(|key| !key.is_empty())
}

fn added_key(line: &str) -> Option<(&str, BTreeSet<u64>)> {
    let (key, users) = line.split_once(USERS)?;
    let users: BTreeSet<u64> = users.split_whitespace().map(|id| id.parse().ok()).collect::<Option<_>>()?;
    (!users.is_empty()).then_some((key, users))
}

/// The directory belongs to the client's user, who must not be able to make root read or write another file.
fn read(path: &Path) -> io::Result<Zeroizing<String>> {
    let mut text = Zeroizing::new(String::new());
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(file) => File::from(file).take(MAX_FILE_BYTES).read_to_string(&mut text).map(|_| text),
        Err(rustix::io::Errno::NOENT) => Ok(text),
        Err(error) => Err(error.into()),
    }
}

/// The file is not synced: it is on a tmpfs, and after a reboot each volume is staged again.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let dir = std::fs::metadata(path.with_file_name("."))?;
    let _ = std::fs::remove_file(&temporary);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    std::os::unix::fs::fchown(&file, Some(dir.uid()), Some(dir.gid()))?;
    file.write_all(text.as_bytes())?;
    std::fs::rename(temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(number: usize) -> Secret {
        Secret::parse(Some(&Zeroizing::new(format!("# a comment\n{number:064x} # another\n")))).unwrap()
    }

    #[test]
    fn a_key_stays_while_a_volume_needs_it_and_the_file_stays_valid() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("volumes.key");
        let file = KeyFile::new(Some(path.clone()));
        let has =
            |number| KeyRing::load(&path).unwrap().fingerprints().contains(&secret(number).ring.fingerprints()[0]);
        file.remove(VolumeId(1)).unwrap();
        assert!(!path.exists());
        [1, 2].into_iter().for_each(|id| file.add(VolumeId(id), &secret(7)).unwrap());
        assert_eq!(file.ids().unwrap(), [VolumeId(1), VolumeId(2)].into());
        file.remove(VolumeId(1)).unwrap();
        assert!(has(7));
        file.remove(VolumeId(2)).unwrap();
        assert!(!has(7) && file.ids().unwrap().is_empty());

        // The placeholder key counts towards the limit.
        (1..MAX_KEYS).for_each(|number| file.add(VolumeId(number as u64), &secret(number)).unwrap());
        assert_eq!(file.add(VolumeId(99), &secret(99)).unwrap_err().code(), tonic::Code::ResourceExhausted);
        file.add(VolumeId(99), &secret(1)).unwrap();
        assert!(has(MAX_KEYS - 1) && !has(99));
    }
}
