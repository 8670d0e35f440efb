//! The Kubernetes claim of a volume, which the CSI driver names in two labels.

use std::{fmt, str::FromStr};

use pflex_proto::pb::BackupVolume;

/// The label with the claim's namespace.
pub const NAMESPACE_LABEL: &str = "namespace";
/// The label with the claim's name.
pub const NAME_LABEL: &str = "claim";

/// A PersistentVolumeClaim, written `NAMESPACE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// Its Kubernetes namespace.
    pub namespace: String,
    /// Its name within the namespace.
    pub name: String,
}

impl Claim {
    /// Returns the claim that a volume's labels name, if any.
    pub fn from_labels<'a>(label: impl Fn(&str) -> Option<&'a String>) -> Option<Self> {
        Some(Self { namespace: label(NAMESPACE_LABEL)?.clone(), name: label(NAME_LABEL)?.clone() })
    }

    /// Returns the claim that a volume had when it was backed up.
    pub fn of(volume: &BackupVolume) -> Option<Self> {
        Self::from_labels(|key| volume.settings.as_ref()?.labels.get(key))
    }
}

impl FromStr for Claim {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split('/').collect::<Vec<_>>()[..] {
            [namespace, name] if !namespace.is_empty() && !name.is_empty() => {
                Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
            }
            _ => Err("write a claim as NAMESPACE/NAME"),
        }
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}
