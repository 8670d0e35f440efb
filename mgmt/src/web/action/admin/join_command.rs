//! The shell command with which a new host joins the cluster. Pure.
//!
//! The command is pasted into a root shell, so every word is quoted and no value can pass for a flag.

use std::net::Ipv6Addr;

use pflex_common::input::parse_size;

use crate::web::action::{ActionError, ActionParams};

/// A join command that lacks only its token. It is validated first, so that a refused form leaves no token behind.
#[derive(Debug)]
pub(super) struct JoinCommand {
    /// `mdm`, `sds` or `sdc`.
    role: &'static str,
    /// Whether `pflex setup` installs a system service; otherwise the daemon runs in the foreground.
    pub(super) is_service: bool,
    flags: Vec<(&'static str, String)>,
}

impl JoinCommand {
    pub(super) fn new(role: &'static str, params: &ActionParams) -> Result<Self, ActionError> {
        let mut flags = Vec::new();
        let mut add = |name, flag, parse: fn(&str) -> Result<String, String>| {
            let value = params.optional(name, |params, name| params.parsed(name, parse))?;
            flags.extend(value.map(|value| (flag, value)));
            Ok::<_, ActionError>(())
        };
        add("data_dir", "--data-dir", absolute_path)?;
        add("address", "--address", host)?;
        if role == "sds" {
            add("device_size", "--device-size", |text| parse_size(text).map(|_| text.to_owned()))?;
            let paths = params.parsed("devices", |text| {
                let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
                lines.map(absolute_path).collect::<Result<Vec<_>, _>>()
            })?;
            flags.extend(paths.into_iter().map(|path| ("--device", path)));
        }
        Ok(Self { role, is_service: params.raw("data_dir").trim().is_empty(), flags })
    }

    /// Returns the command line. `invitation` is the token with the MDMs' addresses.
    pub(super) fn line(&self, invitation: &str) -> String {
        let setup = if self.is_service { " setup" } else { "" };
        let flags: Vec<_> = self.flags.iter().map(|(flag, value)| format!(" {flag} {}", quote(value))).collect();
        format!("pflex{setup} {} --join {}{}", self.role, quote(invitation), flags.concat())
    }
}

fn absolute_path(text: &str) -> Result<String, String> {
    match text.starts_with('/') && !text.contains(char::is_control) {
        true => Ok(text.to_owned()),
        false => Err("expected an absolute path".to_owned()),
    }
}

fn host(text: &str) -> Result<String, String> {
    let is_name = !text.starts_with('-') && text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    match is_name || text.parse::<Ipv6Addr>().is_ok() {
        true => Ok(text.to_owned()),
        false => Err("expected a host name or an IP address, without a port".to_owned()),
    }
}

fn quote(word: &str) -> String {
    match word.chars().all(|c| c.is_ascii_alphanumeric() || "-._/:@,".contains(c)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn line(role: &'static str, fields: Value) -> Result<String, String> {
        let command = JoinCommand::new(role, &ActionParams::from_json(fields).unwrap());
        command.map(|command| command.line("t@[::1]:8001")).map_err(|error| error.to_string())
    }

    #[test]
    fn the_command_installs_a_service_unless_a_directory_is_given() {
        assert_eq!(line("sdc", json!({})).unwrap(), "pflex setup sdc --join 't@[::1]:8001'");
        assert_eq!(
            line("sds", json!({"data_dir": "/srv/s", "devices": "/dev/sdb\r\n\r\n/mnt/Bob's $disk"})).unwrap(),
            r"pflex sds --join 't@[::1]:8001' --data-dir /srv/s --device /dev/sdb --device '/mnt/Bob'\''s $disk'"
        );
    }

    #[test]
    fn a_value_that_the_command_would_misread_is_refused() {
        for (name, value) in [("devices", ""), ("devices", "sdb"), ("address", "--help"), ("device_size", "big")] {
            let mut fields = json!({"devices": "/dev/sdb"});
            fields[name] = json!(value);
            assert!(line("sds", fields).unwrap_err().starts_with(&format!("`{name}`")), "{name} {value}");
        }
    }
}
