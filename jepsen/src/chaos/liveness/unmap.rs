//! Checks that every remaining mapping, of a volume or of a snapshot, can be removed.

use serde::Deserialize;

use super::{TIMEOUT, judge_all, query};
use crate::cluster::Cluster;

#[derive(Deserialize)]
struct Volume {
    name: String,
    mapped_to: Vec<String>,
}

/// The names of a volume and of a client that it is mapped to.
type Mapping = (String, String);

pub(super) fn check(cluster: &Cluster) -> Result<(), String> {
    let mut attempts = Vec::new();
    for mapping in mappings(cluster)? {
        let result = unmap(cluster, &mapping.0, &mapping.1, &format!("--timeout={}s", TIMEOUT.as_secs()));
        let failed = result.is_err();
        attempts.push((mapping, result.map(drop)));
        // Each further unmap would probably take the whole timeout too.
        if failed {
            break;
        }
    }
    judge(&attempts, &mappings(cluster)?)
}

/// Unmaps a volume, and returns the command's stderr whether it succeeds or fails.
pub(super) fn unmap(cluster: &Cluster, volume: &str, client: &str, timeout_flag: &str) -> Result<String, String> {
    let output = cluster.admin().command().args(["volume", "unmap", volume, client, "--yes", timeout_flag]).output();
    let output = output.map_err(|error| format!("cannot run pflex: {error}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if output.status.success() { Ok(stderr) } else { Err(stderr) }
}

fn mappings(cluster: &Cluster) -> Result<Vec<Mapping>, String> {
    let mut volumes: Vec<Volume> = query(cluster, "volume list")?;
    volumes.extend(query::<Vec<Volume>>(cluster, "snapshot list")?);
    let of = |Volume { name, mapped_to }| mapped_to.into_iter().map(move |client| (name.clone(), client));
    Ok(volumes.into_iter().flat_map(of).collect())
}

fn judge(attempts: &[(Mapping, Result<(), String>)], left: &[Mapping]) -> Result<(), String> {
    judge_all("mapping", attempts, |(mapping @ (volume, client), result)| match result {
        Err(why) => Some(format!("unmapping {volume} from {client} failed: {why}")),
        Ok(()) => left.contains(mapping).then(|| format!("{volume} is still mapped to {client} after its unmap")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmap_must_return_and_take_effect() {
        let mapping = || ("a".to_owned(), "sdc1".to_owned());
        assert_eq!(judge(&[(mapping(), Ok(()))], &[]), Ok(()));
        let timed_out = judge(&[(mapping(), Err("timed out".to_owned()))], &[]);
        assert_eq!(timed_out.unwrap_err(), "unmapping a from sdc1 failed: timed out");
        assert!(judge(&[(mapping(), Ok(()))], &[mapping()]).unwrap_err().contains("still mapped"));
        assert!(judge(&[], &[]).is_err());
    }
}
