//! `repository.json`, which marks a location as a repository and detects a wrong key or a newer format.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};

use super::{VERSION, encryption::RepositoryKey, names::DESCRIPTOR};
use crate::{Error, Result};

#[derive(Serialize, Deserialize)]
pub(crate) struct Descriptor {
    format: u64,
    /// Absent in an unencrypted repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_check: Option<String>,
}

impl Descriptor {
    pub(crate) fn new(key: Option<&RepositoryKey>) -> Self {
        Self { format: VERSION.into(), key_check: key.map(|key| STANDARD.encode(key.check_value())) }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a number and a string can be serialized")
    }

    /// Fails with damage, or permanently for a newer format.
    pub(crate) fn parse(content: &[u8], url: &str) -> Result<Self> {
        match serde_json::from_slice::<Self>(content) {
            Ok(descriptor) if descriptor.format == u64::from(VERSION) => Ok(descriptor),
            Ok(Self { format: format @ 1.., .. }) => Err(Error::permanent(format!(
                "the repository at {url} has format {format}, but this release reads format {VERSION}; upgrade pflex"
            ))),
            _ => Err(Error::damaged(format!("{DESCRIPTOR} at {url} is corrupt; delete it and set the target again"))),
        }
    }

    pub(crate) fn check_key(&self, key: Option<&RepositoryKey>, url: &str) -> Result<()> {
        let problem = match (&self.key_check, Self::new(key).key_check) {
            (stored, given) if *stored == given => return Ok(()),
            (None, _) => "is not encrypted; omit the key file, or use another location",
            (Some(_), None) => "is encrypted; give its key file",
            (Some(_), Some(_)) => "is encrypted with another key; give its key file",
        };
        Err(Error::permanent(format!("the repository at {url} {problem}")))
    }
}
