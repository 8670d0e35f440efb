//! Reads the configuration file of an SDC, as joining or a person wrote it, for use inside an application.
//!
//! The daemon's overrides by environment variables do not apply: the environment is the application's.

use std::path::Path;

use pflex_common::{
    host_addresses::{HostAddresses, NETWORKS},
    input::{config_value, text_file},
    net::tls_context::DataPlaneMode,
};
use pflex_credentials::{DATA_PLANE, TLS_CERTIFICATES, TLS_MODE, TRUST_LOOPBACK, TlsKeys, TlsSettings};
use pflex_sdc::daemon::{ConfigFile, SdcConfig};
use toml::{Table, Value};

use crate::Error;

#[derive(Debug)]
pub(crate) struct Config {
    pub(crate) sdc: SdcConfig,
    pub(crate) tls: Option<TlsSettings>,
    pub(crate) data_plane: DataPlaneMode,
    pub(crate) networks: HostAddresses,
}

impl Config {
    pub(crate) fn read(path: &Path) -> Result<Self, Error> {
        let what = format!("configuration {}", path.display());
        let text = text_file::read(path).map_err(|error| Error::io(&format!("read {what}"), &error))?;
        Self::parse(&text).map_err(|why| Error::invalid(format!("{what}: {}", why.trim().replace('\n', " "))))
    }

    fn parse(text: &str) -> Result<Self, String> {
        // Report a syntax error without the line's text: the file may be a secret key that was named by mistake.
        let mut table = text.parse::<Table>().map_err(|error| {
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            format!("line {}: {}", before.filter(|byte| *byte == b'\n').count() + 1, error.message())
        })?;
        if !table.contains_key("name") {
            return Err("`name` is missing; each application needs its own client name".to_owned());
        }
        table.remove("pid_file");
        for (key, value) in &mut table {
            if let Some(number) = value.as_str().and_then(|text| config_value(key, text)) {
                *value = Value::Integer(number);
            }
        }
        let networks = table.remove(NETWORKS).map(Value::try_into::<Vec<String>>).transpose();
        let networks = networks.map_err(|_| format!("`{NETWORKS}` must be a list of addresses"))?.unwrap_or_default();
        let networks = HostAddresses::parse(&networks).map_err(|why| format!("`{NETWORKS}`: {why}"))?;
        let trust_loopback = table.remove(TRUST_LOOPBACK).map(|value| value.as_bool());
        let trust_loopback =
            trust_loopback.map(|flag| flag.ok_or(format!("`{TRUST_LOOPBACK}` must be true or false"))).transpose()?;
        let mut take = |key| match table.remove(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(_) => Err(format!("`{key}` must be a string; write it in quotes")),
        };
        let keys = TlsKeys {
            certificates: take(TLS_CERTIFICATES)?,
            mode: take(TLS_MODE)?,
            data_plane: take(DATA_PLANE)?,
            trust_loopback,
        };
        let file = table.try_into::<ConfigFile>().map_err(|error| error.to_string())?;
        let sdc = file.embedded().validate().map_err(|error| error.to_string())?;
        let (tls, data_plane) = keys.resolve(Some(&sdc.data_dir))?;
        // Relative paths would break if the application changed its working directory.
        if sdc.data_dir.is_relative() || tls.as_ref().is_some_and(|tls| tls.dir.is_relative()) {
            return Err(format!("`data_dir` and `{TLS_CERTIFICATES}` must be absolute paths"));
        }
        Ok(Self { sdc, tls, data_plane, networks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = "name = 'app'\nmdm = ['127.0.0.1:1']\ndata_dir = '/nonexistent'\n";

    #[test]
    fn the_default_ports_are_left_to_the_daemon_and_others_are_kept() {
        let text = format!("{MINIMAL}control = 'host:8003'\nmanagement = 'host:9004'\npid_file = '/x'");
        let config = Config::parse(&text).unwrap().sdc;
        assert_eq!(config.control.listen.to_string(), "host:0");
        assert_eq!(config.management.listen.to_string(), "host:9004");
    }

    #[test]
    fn the_file_is_read_as_the_daemon_reads_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let deadline = |bytes: &Vec<u8>| {
            std::fs::write(file.path(), bytes).unwrap();
            Config::read(file.path()).unwrap().sdc.io_deadline.as_secs()
        };
        let files = text_file::encodings(&format!("{MINIMAL}io_deadline_s = '1m30s'\n"));
        assert_eq!(files.iter().map(deadline).collect::<Vec<_>>(), [90; 9]);
    }

    #[test]
    fn configuration_errors_name_the_key_or_line() {
        for (text, named) in [
            (format!("{MINIMAL}= ="), "line 4"),
            (format!("{MINIMAL}mdms = 1"), "mdms"),
            (format!("{MINIMAL}data_plane = 'tls'"), TLS_CERTIFICATES),
            (MINIMAL.replace("'/", "'~/"), "`data_dir`"),
            // `name` is required: with the default name, the application would take over the identity of the host's SDC
            // daemon.
            (MINIMAL.replace("name = 'app'", ""), "`name`"),
        ] {
            let why = Config::parse(&text).unwrap_err();
            assert!(why.contains(named), "{why}");
        }
    }
}
