//! Reads the secrets that a step refers to. No error quotes one.

use std::path::Path;

use pflex_proto::pb::BackupSecrets;

use super::{
    schema::{Field, Kind},
    step::Step,
};
use crate::{
    base::text_file,
    cli::{backup, volume},
};

/// The secrets of one step; empty where it sends none. Deliberately not `Debug`.
#[derive(Default)]
pub(super) struct Secrets {
    /// A password or a webhook's URL.
    pub(super) text: String,
    pub(super) backup: BackupSecrets,
    /// The key of a new volume.
    pub(super) wrapped_key: Vec<u8>,
}

impl Secrets {
    /// Relative paths begin in `directory`.
    pub(super) fn load(step: &Step, directory: &Path) -> Result<Self, (Field, String)> {
        let mut secrets = Self::default();
        for field in step.secrets() {
            secrets.add(step, field, directory).map_err(|why| (field, format!("`{field}`: {why}")))?;
        }
        Ok(secrets)
    }

    fn add(&mut self, step: &Step, field: Field, directory: &Path) -> Result<(), String> {
        let given = step.after.text(field);
        match field {
            Field::KeyFile if step.key.kind == Kind::Volume => {
                self.wrapped_key = volume::new_key(&directory.join(given)).map_err(|it| it.to_string())?;
            }
            Field::KeyFile => {
                self.backup.encryption_key = backup::read_key(&directory.join(given)).map_err(|it| it.to_string())?;
            }
            Field::Credentials => {
                let access = backup::credentials::parse(&resolve(given, directory)?, None)?.secrets;
                self.backup =
                    BackupSecrets { encryption_key: std::mem::take(&mut self.backup.encryption_key), ..access };
            }
            // Spaces are part of a password.
            Field::Password => self.text = resolve(given, directory)?,
            _ => resolve(given, directory)?.trim().clone_into(&mut self.text),
        }
        Ok(())
    }
}

fn resolve(reference: &str, directory: &Path) -> Result<String, String> {
    let text = match reference.strip_prefix("env:") {
        Some(name) => std::env::var(name).map_err(|_| format!("the variable {name} is not set, or is not UTF-8"))?,
        None => {
            let path = directory.join(reference.strip_prefix("file:").unwrap_or(reference));
            text_file::read("secret", &path).map_err(|failure| failure.to_string())?
        }
    };
    // An empty value would disable a webhook, or keep an old password.
    if text.trim().is_empty() {
        return Err(format!("{reference} is empty"));
    }
    Ok(text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_loses_only_its_line_ending_and_is_never_empty() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("saved"), "\u{feff} pass word \r\n").unwrap();
        std::fs::write(directory.path().join("blank"), "\n").unwrap();
        assert_eq!(resolve("file:saved", directory.path()).unwrap(), " pass word ");
        for reference in ["file:blank", "file:absent", "env:PFLEX_NO_SUCH_VARIABLE"] {
            assert!(resolve(reference, directory.path()).is_err(), "{reference}");
        }
    }
}
