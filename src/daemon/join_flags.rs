//! Checks the flags of a join: against this host before the single-use token is spent, and against the configuration
//! when the command is repeated.

use std::{
    fs,
    net::TcpListener,
    path::{Path, PathBuf},
};

use pflex_common::net::Endpoint;
use pflex_sds::{daemon::MIN_SIZE_BYTES, device::attached_volume};
use toml::Value;

use super::{Role, Settings, config_check::unreachable_name};
use crate::base::{
    error::{Exit, Failure},
    units::format_size,
};

/// The flags of a join that end up in a daemon's configuration.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct JoinFlags<'a> {
    pub(crate) address: Option<&'a str>,
    pub(crate) name: Option<&'a str>,
    pub(crate) console: Option<&'a Endpoint>,
    pub(crate) devices: &'a [PathBuf],
    pub(crate) device_size: Option<u64>,
    pub(crate) spare: bool,
}

impl JoinFlags<'_> {
    /// Returns the flags, as written, with which the configuration in `path` disagrees.
    pub(crate) fn contradicted_by(&self, role: Role, path: &Path) -> Result<Vec<String>, Failure> {
        let settings = Settings::read(role.as_str(), path)?;
        let mut flags = Vec::new();
        if let Some((given, host)) = self.address.zip(settings.advertised_host())
            && given != host
        {
            flags.push(format!("--address {given}"));
        }
        if let Some(name) = self.name.filter(|name| settings.name().is_some_and(|own| own != *name)) {
            flags.push(format!("--name {name}"));
        }
        if let Some(console) = self.console.filter(|given| role == Role::Mgmt && **given != console_address(&settings))
        {
            flags.push(format!("--console {console}"));
        }
        let spare = settings.table.get("join").and_then(|join| join.get("spare")?.as_bool());
        if self.spare && spare != Some(true) {
            flags.push("--spare".to_owned());
        }
        let entries = settings.table.get("device").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        for device in self.devices.iter().filter(|_| role == Role::Sds) {
            let index = settings.devices().iter().position(|known| is_same_device(known, device));
            let size = index.and_then(|index| entries.get(index)?.get("size_bytes")?.as_integer()?.try_into().ok());
            if index.is_none() {
                flags.push(format!("--device {}", device.display()));
            } else if let Some(given) = self.device_size.filter(|given| size != Some(*given) && !is_disk(device)) {
                flags.push(format!("--device-size {} for {}", format_size(given), device.display()));
            }
        }
        Ok(flags)
    }
}

/// The address of a console with this configuration.
pub(crate) fn console_address(settings: &Settings) -> Endpoint {
    settings.listener("listen").map_or_else(default_console, |(_, endpoint)| endpoint)
}

pub(crate) fn default_console() -> Endpoint {
    Endpoint::new("127.0.0.1", 5_000)
}

/// Fails unless a daemon could listen at `host`, and other hosts could find it there.
pub(crate) fn check_address(host: &str) -> Result<(), Failure> {
    let endpoint = Endpoint::new(host, 0);
    let wildcard = || endpoint.is_wildcard().then(|| format!("{host} is a wildcard, which other hosts cannot reach"));
    let foreign =
        || TcpListener::bind(endpoint.to_string()).err().map(|_| format!("{host} is not an address of this host"));
    match unreachable_name(&endpoint).or_else(wildcard).or_else(foreign) {
        Some(why) => Err(Failure::new(Exit::Usage, format!("--address: {why}"))),
        None => Ok(()),
    }
}

/// Fails if the disk, or the directory of the device file, does not exist. Returns the absolute path.
pub(crate) fn check_device_path(path: &Path) -> Result<PathBuf, Failure> {
    let failed = |error| Failure::io(format!("--device {}", path.display()), error);
    let absolute = std::path::absolute(path).map_err(failed)?;
    let is_node = absolute.starts_with("/dev") && !absolute.starts_with("/dev/shm");
    fs::metadata(absolute.parent().filter(|_| !is_node).unwrap_or(&absolute)).map_err(failed)?;
    if attached_volume::is_at(&absolute) {
        return Err(Failure::new(Exit::Conflict, format!("{} is an attached volume, not a disk", path.display())));
    }
    Ok(absolute)
}

pub(crate) fn check_device_size(size: Option<u64>) -> Result<(), Failure> {
    if size.is_some_and(|size| size < MIN_SIZE_BYTES) {
        return Err(Failure::new(Exit::Usage, format!("--device-size: give at least {}", format_size(MIN_SIZE_BYTES))));
    }
    Ok(())
}

pub(crate) fn is_disk(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| std::os::unix::fs::FileTypeExt::is_block_device(&found.file_type()))
}

/// Whether two paths name one device, such as `/dev/sdb` and its link in `/dev/disk/by-id`.
pub(crate) fn is_same_device(one: &Path, other: &Path) -> bool {
    let resolve = |path: &Path| {
        let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let in_real_dir = || Some(absolute.parent()?.canonicalize().ok()?.join(absolute.file_name()?));
        absolute.canonicalize().ok().or_else(in_real_dir).unwrap_or_else(|| absolute.clone())
    };
    resolve(one) == resolve(other)
}
