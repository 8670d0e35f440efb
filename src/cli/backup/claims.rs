//! Selects backups and their volumes by Kubernetes claim.

use std::collections::BTreeSet;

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
        let claims = |backup: &Backup| -> BTreeSet<_> {
            backup.volumes.iter().filter_map(Claim::of).filter(|it| self.includes(it)).collect()
        };
        let (present, mut named, mut warnings) = (claims(taken), BTreeSet::new(), Vec::new());
        for backup in backups {
            for claim in claims(backup) {
                let is = match present.contains(&claim) {
                    false => "is not in this backup, but in",
                    true if backup.cluster_id != taken.cluster_id => "also has a backup from another cluster:",
                    true => continue,
                };
                warnings.extend(named.insert(claim.clone()).then(|| format!("claim {claim} {is} {}", backup.id)));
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
