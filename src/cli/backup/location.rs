//! The flags that say where a backup target is and how to access it.
//!
//! Secrets come only from the files that are named here: never from arguments, variables or `~/.aws`.

use std::path::{Path, PathBuf};

use pflex_common::{clock::wall_ms, volume_wrapping_keys::KeyRing};
use pflex_proto::pb::{BackupLocation, BackupSecrets, BackupTarget};

use super::credentials;
use crate::{
    base::{
        error::{Exit, Failure},
        text_file,
        units::parse_since,
    },
    cli::shared::existing::Differences,
};

#[derive(clap::Args, Debug, Default, PartialEq, Eq)]
pub(in crate::cli) struct AccessArgs {
    /// The S3 server, like https://s3.eu-central-1.amazonaws.com. Required for a bucket.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// The bucket's region [default: that of the credentials file, or us-east-1].
    #[arg(long)]
    region: Option<String>,
    /// Put the bucket into the host name, not into the path.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(hide_possible_values = true)]
    virtual_hosted: Option<bool>,
    /// The CA certificates of the S3 server, as PEM [default: those that the host trusts].
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Reach the S3 server through this proxy, like http://proxy:3128; empty for none.
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
    /// Read a versioned bucket as it was at this time, like 2026-12-24T18:00Z or 2d (ago). It is never written.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    as_of: Option<u64>,
    /// An AWS credentials file, the CSV of an access key, or `export` lines; `-` is standard input.
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    /// The profile to take from the credentials file [default: its only one, or `default`].
    #[arg(long, value_name = "NAME", requires = "credentials_file")]
    profile: Option<String>,
    /// The target's encryption key: the first in this file, as from `openssl rand -hex 32`. Without it, encrypted
    /// backups cannot be restored.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl AccessArgs {
    /// Compares the given flags with an existing target. Its secrets cannot be compared.
    pub(super) fn differences(&self, target: &BackupTarget) -> Differences {
        let has = target.location.clone().unwrap_or_default();
        let ca_pem = self.ca_file.as_deref().and_then(|path| text_file::read("CA file", path).ok());
        Differences::default()
            .of("endpoint", &has.endpoint, self.endpoint.as_ref())
            .of("region", &has.region, self.region.as_ref())
            .of("virtual-hosted", has.virtual_hosted, self.virtual_hosted)
            .of("proxy", &has.proxy, self.proxy.as_ref())
            .of("this CA file", ca_pem.as_ref() == Some(&has.ca_pem), ca_pem.as_ref().map(|_| true))
            .of("as-of", has.as_of_ms != 0, self.as_of.map(|_| true))
            .of("encryption", target.encrypted, self.key_file.as_ref().map(|_| true))
    }

    /// Applies the given flags to a target's location, and reads the given files. The other secrets stay empty.
    pub(super) fn apply_to(&self, mut old: BackupLocation) -> Result<(BackupLocation, BackupSecrets), Failure> {
        let mut secrets = BackupSecrets::default();
        if let Some(path) = &self.credentials_file {
            let found = credentials::parse(&text_file::secret_file("credentials file", path)?, self.profile.as_deref())
                .map_err(|why| Failure::new(Exit::Usage, format!("credentials file {}: {why}", path.display())))?;
            secrets = found.secrets;
            // New credentials do not move an existing target.
            if old.endpoint.is_empty() && self.endpoint.is_some() {
                old.region = found.region;
            }
        }
        if let Some(path) = &self.key_file {
            secrets.encryption_key = read_key(path)?;
        }
        let ca_pem = self.ca_file.as_deref().map(|path| text_file::read("CA file", path)).transpose()?;
        let location = BackupLocation {
            url: old.url,
            endpoint: self.endpoint.clone().unwrap_or(old.endpoint),
            region: self.region.clone().unwrap_or(old.region),
            virtual_hosted: self.virtual_hosted.unwrap_or(old.virtual_hosted),
            ca_pem: ca_pem.unwrap_or(old.ca_pem),
            proxy: self.proxy.clone().unwrap_or(old.proxy),
            lock_days: old.lock_days,
            as_of_ms: self.as_of.unwrap_or(old.as_of_ms),
        };
        if location.url.starts_with("s3://") && location.endpoint.is_empty() {
            return Err(Failure::new(Exit::Usage, format!("{} needs the address of its S3 server", location.url))
                .remedy("give --endpoint, like https://s3.eu-central-1.amazonaws.com"));
        }
        Ok((location, secrets))
    }
}

/// Parses `s3://BUCKET/PREFIX`, `file:///DIRECTORY` or an absolute path, and returns it as a URL.
pub(in crate::cli) fn parse_url(text: &str) -> Result<String, String> {
    if text.starts_with('/') {
        Ok(format!("file://{text}"))
    } else if text.starts_with("s3://") || text.starts_with("file:///") {
        Ok(text.to_owned())
    } else {
        Err("give s3://BUCKET/PREFIX (with --endpoint), or the absolute path of a directory".to_owned())
    }
}

fn parse_time(text: &str) -> Result<u64, String> {
    Ok(parse_since(text)?.resolve(wall_ms()).max(1))
}

/// Reads the first key of a file in the format of volume key files.
pub(in crate::cli) fn read_key(path: &Path) -> Result<Vec<u8>, Failure> {
    let text = text_file::read("key file", path)?;
    // The key ring checks the file's mode and syntax, but does not reveal its keys.
    KeyRing::load(path).map_err(|error| Failure::new(Exit::Usage, error.to_string()).cause(error))?;
    first_key(&text).ok_or_else(|| Failure::new(Exit::Usage, format!("key file {} has no key", path.display())))
}

fn first_key(text: &str) -> Option<Vec<u8>> {
    let mut lines = text.lines().filter_map(|line| Some(line.split('#').next()?.trim_start_matches('\u{feff}').trim()));
    let digits = lines.find(|digits| !digits.is_empty())?;
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_key_follows_any_comments() {
        let text = format!("# offsite\n\n{} # new\n{}\n", "a0".repeat(32), "11".repeat(32));
        assert_eq!(first_key(&text), Some(vec![0xa0; 32]));
    }

    #[test]
    fn a_directory_must_be_absolute() {
        assert_eq!(parse_url("/mnt/backups").unwrap(), "file:///mnt/backups");
        for wrong in ["backups", "file://backups", "https://s3.example.com/bucket", ""] {
            assert!(parse_url(wrong).is_err(), "{wrong}");
        }
    }
}
