//! Selects backups and their volumes by Kubernetes claim.

use std::collections::{BTreeMap, BTreeSet};

use pflex_common::claim::Claim;
use pflex_proto::pb::Backup;

#[derive(clap::Args, Debug, Default)]
pub(in crate::cli) struct ClaimChoice {
    /// Only backups of this Kubernetes claim. A restore takes only its volume.
    #[arg(long, value_name = "NAMESPACE/NAME", conflicts_with = "volume")]
    claim: Option<Claim>,
    /// The same for all claims in this Kubernetes namespace.
    #[arg(long, conflicts_with_all = ["claim", "volume"])]
    namespace: Option<String>,
}

impl ClaimChoice {
    /// Returns the names of the chosen volumes in a backup.
    pub(super) fn volumes<'a>(&'a self, backup: &'a Backup) -> impl Iterator<Item = &'a String> {
        let is_chosen = |claim| self.includes(&claim);
        backup.volumes.iter().filter(move |volume| Claim::of(volume).is_some_and(is_chosen)).map(|volume| &volume.name)
    }

    pub(super) fn admits(&self, backup: &Backup) -> bool {
        self.describe().is_none() || self.volumes(backup).next().is_some()
    }

    /// Names the claims for which `taken` may be the wrong one of `backups`, which are sorted newest first.
    pub(super) fn warnings(&self, taken: &Backup, backups: &[Backup]) -> Vec<String> {
        let claims = |backup: &Backup| {
            let mut volumes = BTreeMap::<_, BTreeSet<_>>::new();
            for volume in &backup.volumes {
                if let Some(claim) = Claim::of(volume).filter(|it| self.includes(it)) {
                    volumes.entry(claim).or_default().insert(volume.volume_id);
                }
            }
            volumes
        };
        let (present, mut named, mut warnings) = (claims(taken), BTreeSet::new(), Vec::new());
        for backup in backups {
            for (claim, volumes) in claims(backup) {
                let is = match present.get(&claim) {
                    None => "is not in this backup, but in",
                    Some(_) if backup.cluster_id != taken.cluster_id => "also has a backup from another cluster:",
                    // A StatefulSet replaces a deleted claim with an empty one, which is then backed up too.
                    Some(own) if !volumes.is_subset(own) => "had another volume, whose newest backup is",
                    Some(_) => continue,
                };
                let is_new = named.insert((claim.clone(), is));
                warnings.extend(is_new.then(|| format!("claim {claim} {is} {}", backup.id)));
            }
        }
        warnings
    }

    fn includes(&self, claim: &Claim) -> bool {
        self.claim.as_ref() == Some(claim) || self.namespace.as_ref() == Some(&claim.namespace)
    }

    /// `None` if nothing is chosen.
    pub(super) fn describe(&self) -> Option<String> {
        let claim = self.claim.as_ref().map(|claim| format!("claim {claim}"));
        claim.or_else(|| self.namespace.as_ref().map(|namespace| format!("namespace {namespace}")))
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{BackupVolume, VolumeSettings};

    use super::*;

    fn backup(id: &str, cluster: u8, volume_id: u64) -> Backup {
        let labels = [("namespace", "shop"), ("claim", "orders")].map(|(key, value)| (key.into(), value.into())).into();
        let settings = Some(VolumeSettings { labels, ..VolumeSettings::default() });
        let volumes = vec![BackupVolume { volume_id, settings, ..BackupVolume::default() }];
        Backup { id: id.into(), cluster_id: vec![cluster], volumes, ..Backup::default() }
    }

    #[test]
    fn a_claim_with_another_volume_or_cluster_gets_a_warning_for_each() {
        let choice = ClaimChoice { claim: "shop/orders".parse().ok(), namespace: None };
        let backups = [backup("e", 1, 9), backup("d", 1, 9), backup("c", 1, 4), backup("b", 1, 4), backup("a", 2, 9)];
        assert!(choice.warnings(&backups[0], &backups[..2]).is_empty());
        assert_eq!(
            choice.warnings(&backups[0], &backups),
            [
                "claim shop/orders had another volume, whose newest backup is c",
                "claim shop/orders also has a backup from another cluster: a"
            ]
        );
    }
}
