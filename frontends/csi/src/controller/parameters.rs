//! Validates the parameters of StorageClasses, VolumeAttributesClasses and snapshot classes.

use std::{collections::BTreeMap, path::Path};

use pflex_common::{claim, input::parse_rate, volume_wrapping_keys::KeyRing};
use pflex_proto::pb::Attributes;
use tonic::Status;

use super::labels::Labels;
use crate::pb::KEY_ENTRY;

type Parameters = BTreeMap<String, String>;

/// The prefix of the parameters that the sidecars read or add.
const SIDECAR_PREFIX: &str = "csi.storage.k8s.io/";
/// The sidecars' parameters that become labels.
const OWNER_LABELS: [(&str, &str); 6] = [
    ("pvc/namespace", claim::NAMESPACE_LABEL),
    ("pvc/name", claim::NAME_LABEL),
    ("volumesnapshot/namespace", "namespace"),
    ("volumesnapshot/name", "snapshot"),
    ("volumegroupsnapshot/namespace", "namespace"),
    ("volumegroupsnapshot/name", "group-snapshot"),
];
/// The cluster's limit for the value of a label. Kubernetes names are shorter.
const MAX_LABEL_BYTES: usize = 255;

/// The parameters of a StorageClass.
#[derive(Debug)]
pub(super) struct Class {
    /// `None`: the default pool.
    pub(super) pool: Option<String>,
    pub(super) encrypted: Option<bool>,
    pub(super) limits: Limits,
    /// The snapshot schedule whose snapshots are backed up.
    pub(super) backup_schedule: Option<String>,
}

impl Class {
    /// `mutable` has the parameters of a VolumeAttributesClass, which take precedence.
    pub(super) fn parse(parameters: &Parameters, mutable: &Parameters) -> Result<Self, Status> {
        check_known(
            "StorageClass",
            parameters,
            &["pool", "iopsLimit", "bandwidthLimit", "encrypted", "backupSchedule"],
        )?;
        let class = Limits::from_parameters(parameters)?;
        let mutable = Limits::parse(mutable)?;
        let flag = |text: &str| text.parse().map_err(|_| "use \"true\" or \"false\"".to_owned());
        Ok(Self {
            pool: parameters.get("pool").filter(|pool| !pool.is_empty()).cloned(),
            backup_schedule: parameters.get("backupSchedule").filter(|name| !name.is_empty()).cloned(),
            encrypted: value(parameters, "encrypted", flag).map_err(invalid_parameter)?,
            limits: Limits { iops: mutable.iops.or(class.iops), bandwidth: mutable.bandwidth.or(class.bandwidth) },
        })
    }

    /// Returns the keys in the provisioner's Secret, or `None` if volumes of this class are not encrypted.
    pub(super) fn keys(&self, secrets: &Parameters) -> Result<Option<KeyRing>, Status> {
        match (self.encrypted, secrets.get(KEY_ENTRY)) {
            (Some(false), _) | (None, None) => Ok(None),
            // A key implies that the user expects encryption, so do not silently create an unencrypted volume.
            (None, Some(_)) => Err(Status::invalid_argument(
                "the StorageClass names a Secret with a key, but lacks the parameter `encrypted`; set it to \"true\"",
            )),
            (Some(true), None) => Err(Status::invalid_argument(format!(
                "an encrypted volume needs a Secret with the entry `{KEY_ENTRY}`; name it in the StorageClass \
                 parameters {SIDECAR_PREFIX}provisioner-secret-name and {SIDECAR_PREFIX}provisioner-secret-namespace"
            ))),
            (Some(true), Some(text)) => KeyRing::parse(text, Path::new(&format!("the Secret's entry `{KEY_ENTRY}`")))
                .map(Some)
                .map_err(|error| Status::invalid_argument(error.to_string())),
        }
    }
}

/// The rate limits of each mapping of a volume. `None` leaves a limit unchanged, and 0 removes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) iops: Option<u64>,
    /// In bytes per second.
    pub(super) bandwidth: Option<u64>,
}

impl Limits {
    /// Parses the parameters of a VolumeAttributesClass.
    pub(super) fn parse(mutable: &Parameters) -> Result<Self, Status> {
        check_known("VolumeAttributesClass", mutable, &["iopsLimit", "bandwidthLimit"])?;
        Self::from_parameters(mutable)
    }

    /// The cluster keeps limits only while a mapping exists, so they are also attributes of the volume.
    pub(super) fn to_attributes(self) -> Attributes {
        Attributes { csi_iops_limit: self.iops, csi_bandwidth_limit: self.bandwidth, ..Attributes::default() }
    }

    fn from_parameters(parameters: &Parameters) -> Result<Self, Status> {
        let count = |text: &str| text.parse().map_err(|_| "use a whole number, or 0 for no limit".to_owned());
        Ok(Self {
            iops: value(parameters, "iopsLimit", count).map_err(invalid_parameter)?,
            bandwidth: value(parameters, "bandwidthLimit", parse_rate).map_err(invalid_parameter)?,
        })
    }
}

/// Returns the labels that name the Kubernetes object of a new volume or snapshot.
pub(super) fn owner_labels(parameters: &Parameters) -> Result<Labels, Status> {
    let checked = |text: &str| match text.len() <= MAX_LABEL_BYTES && !text.contains(char::is_control) {
        true => Ok(text.to_owned()),
        false => Err(format!("use at most {MAX_LABEL_BYTES} bytes and no control characters")),
    };
    let mut labels = Labels::new();
    for (parameter, label) in OWNER_LABELS {
        let found = value(parameters, &format!("{SIDECAR_PREFIX}{parameter}"), checked).map_err(invalid_parameter)?;
        labels.extend(found.map(|text| (label.to_owned(), text)));
    }
    Ok(labels)
}

/// Refuses parameters of a `class` other than the `known` ones and the sidecars'.
pub(super) fn check_known(class: &str, parameters: &Parameters, known: &[&str]) -> Result<(), Status> {
    let is_unknown = |key: &&String| !key.starts_with(SIDECAR_PREFIX) && !known.contains(&key.as_str());
    let Some(key) = parameters.keys().find(is_unknown) else { return Ok(()) };
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    Err(Status::invalid_argument(format!("the {class} has the unknown parameter {key:?}; the driver takes {known}")))
}

fn value<T>(entries: &Parameters, key: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, String> {
    entries.get(key).map(|text| parse(text).map_err(|why| format!("{key} is {text:?}; {why}"))).transpose()
}

fn invalid_parameter(why: String) -> Status {
    Status::invalid_argument(format!("invalid parameter: {why}"))
}
