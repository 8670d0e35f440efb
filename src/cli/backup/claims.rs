//! Selects backups and their volumes by Kubernetes claim.

use std::collections::{BTreeMap, BTreeSet};

use pflex_common::claim::Claim;
use pflex_proto::pb::{Backup, BackupVolume};

use crate::{
    base::error::{Exit, Failure},
    cli::help::name_completion::NameKind,
};

#[derive(clap::Args, Debug, Default)]
pub(in crate::cli) struct ClaimChoice {
    /// Only backups of this Kubernetes claim. A restore takes only its volume.
    #[arg(long, value_name = "NAMESPACE/NAME", conflicts_with = "volume")]
    claim: Option<Claim>,
    /// The same for all claims in this Kubernetes namespace.
    #[arg(long, conflicts_with_all = ["claim", "volume"])]
    namespace: Option<String>,
    /// Only backups of this project's volumes. A restore takes only those.
    #[arg(long, add = NameKind::Projects.candidates())]
    project: Option<String>,
}

impl ClaimChoice {
    /// Returns the names of the chosen volumes in a backup.
    pub(super) fn volumes<'a>(&'a self, backup: &'a Backup) -> impl Iterator<Item = &'a String> {
        self.claims(backup).map(|(_, volume)| &volume.name)
    }

    pub(super) const fn names_project(&self) -> bool {
        self.project.is_some()
    }

    /// Confines a restore to the volumes of the chosen project. Without `names`, it takes all of them.
    pub(super) fn confine(&self, backup: &Backup, names: &mut Vec<(String, String)>) -> Result<(), Failure> {
        let Some(project) = &self.project else { return Ok(()) };
        let own = || backup.volumes.iter().filter(|volume| volume.project == *project).map(|volume| &volume.name);
        if names.is_empty() {
            names.extend(own().map(|name| (name.clone(), name.clone())));
        }
        let lacking = match names.iter().find(|(old, _)| own().all(|name| name != old)) {
            Some((old, _)) => format!("volume {old}"),
            None if names.is_empty() => "volume".to_owned(),
            None => return Ok(()),
        };
        Err(Failure::new(Exit::NotFound, format!("backup {} has no {lacking} of project {project}", backup.id)))
    }

    pub(super) fn admits(&self, backup: &Backup) -> bool {
        match self.describe() {
            Some(_) => self.volumes(backup).next().is_some(),
            None => self.project.is_none() || backup.volumes.iter().any(|volume| self.is_in_project(volume)),
        }
    }

    /// Refuses `taken` if another volume of its cluster had one of its claims: that of another Kubernetes cluster, or
    /// the one that a StatefulSet has replaced with an empty one. `backups` are sorted newest first.
    pub(super) fn check_unambiguous(&self, taken: &Backup, backups: &[Backup]) -> Result<(), Failure> {
        for (claim, _) in self.claims(taken) {
            let rivals = volumes_of_claim(&claim, backups.iter().filter(|it| it.cluster_id == taken.cluster_id));
            let rivals: Vec<_> = rivals.into_values().filter(|(volume, _)| self.is_in_project(volume)).collect();
            if rivals.len() > 1 {
                let names: Vec<_> =
                    rivals.iter().map(|(volume, backup)| format!("{} (backup {})", volume.name, backup.id)).collect();
                return Err(Failure::new(
                    Exit::Conflict,
                    format!("several volumes had the claim {claim}: {}", names.join(", ")),
                )
                .remedy("give a backup's id in place of `latest`, or --project"));
            }
        }
        Ok(())
    }

    /// Names the claims for which `taken` may be the wrong one of `backups`, which are sorted newest first.
    pub(super) fn warnings(&self, taken: &Backup, backups: &[Backup]) -> Vec<String> {
        let present: BTreeSet<Claim> = self.claims(taken).map(|(claim, _)| claim).collect();
        let mut named = BTreeSet::new();
        let mut warnings = Vec::new();
        for backup in backups {
            for (claim, _) in self.claims(backup) {
                let is = match (present.contains(&claim), backup.cluster_id == taken.cluster_id) {
                    (false, _) => "is not in this backup, but in",
                    (true, false) => "also has a backup from another cluster:",
                    (true, true) => continue,
                };
                let is_new = named.insert((claim.clone(), is));
                warnings.extend(is_new.then(|| format!("claim {claim} {is} {}", backup.id)));
            }
        }
        warnings
    }

    fn claims<'a>(&'a self, backup: &'a Backup) -> impl Iterator<Item = (Claim, &'a BackupVolume)> {
        let volumes = backup.volumes.iter().filter(|volume| self.is_in_project(volume));
        volumes.filter_map(|volume| Some((Claim::of(volume).filter(|claim| self.includes(claim))?, volume)))
    }

    fn is_in_project(&self, volume: &BackupVolume) -> bool {
        self.project.as_ref().is_none_or(|project| *project == volume.project)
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

/// Returns the volumes that had a claim, by id, each with the first of `backups` that holds it.
pub(in crate::cli) fn volumes_of_claim<'a>(
    claim: &Claim,
    backups: impl Iterator<Item = &'a Backup>,
) -> BTreeMap<u64, (&'a BackupVolume, &'a Backup)> {
    let mut volumes = BTreeMap::new();
    for backup in backups {
        for volume in backup.volumes.iter().filter(|volume| Claim::of(volume).as_ref() == Some(claim)) {
            volumes.entry(volume.volume_id).or_insert((volume, backup));
        }
    }
    volumes
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::VolumeSettings;

    use super::*;

    fn backup(id: &str, cluster: u8, volume_id: u64) -> Backup {
        let labels = [("namespace", "shop"), ("claim", "orders")].map(|(key, value)| (key.into(), value.into())).into();
        let settings = Some(VolumeSettings { labels, ..VolumeSettings::default() });
        let volumes = vec![BackupVolume { volume_id, settings, ..BackupVolume::default() }];
        Backup { id: id.into(), cluster_id: vec![cluster], volumes, ..Backup::default() }
    }

    #[test]
    fn a_claim_with_another_volume_is_refused_and_one_of_another_cluster_gets_a_warning() {
        let mut choice = ClaimChoice { claim: "shop/orders".parse().ok(), ..ClaimChoice::default() };
        let mut backups =
            [backup("e", 1, 9), backup("d", 1, 9), backup("c", 2, 4), backup("b", 1, 4), backup("a", 1, 4)];
        assert!(choice.warnings(&backups[0], &backups[..2]).is_empty());
        assert_eq!(
            choice.warnings(&backups[0], &backups),
            ["claim shop/orders also has a backup from another cluster: c"]
        );
        assert!(choice.check_unambiguous(&backups[0], &backups[..3]).is_ok());
        let refusal = choice.check_unambiguous(&backups[0], &backups).unwrap_err().to_string();
        assert!(refusal.contains("(backup b)") && refusal.contains("(backup e)"), "{refusal}");

        backups[0].volumes[0].project = "prod".into();
        choice.project = Some("prod".into());
        assert!(choice.check_unambiguous(&backups[0], &backups).is_ok());
        assert!(choice.admits(&backups[0]) && !choice.admits(&backups[3]));
    }
}
