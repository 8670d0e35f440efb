//! The SDS configuration: its file format and its validation.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::{
    busy_poll::{BUSY_POLL_US, MAX_BUSY_POLL_US},
    display::size::format_size,
    input::parse_size,
    net::{Endpoint, Port, PortConfig, resolve_ports},
    registration::{is_legal_name, quoted},
};
use pflex_proto::pb::RegisteredDevice;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use super::{KnownDisk, memory};

/// The configuration file before validation. `name`, `mdm`, `data_dir` and one device are required.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigFile {
    /// The server's name, as given to `pflex sds add NAME`.
    pub name: String,
    /// The addresses of the MDMs, as host:port.
    pub mdm: Vec<Endpoint>,
    /// The server's directory for its identity file, and for the metadata of devices that are not self-contained.
    pub data_dir: PathBuf,
    /// The advertised address of the data plane, which carries client IO and replication.
    #[serde(default = "default_data")]
    pub data: Endpoint,
    /// The advertised address of the control plane.
    #[serde(default = "default_control")]
    pub control: Endpoint,
    /// The advertised address of the management plane, which serves health and statistics.
    #[serde(default = "default_management")]
    pub management: Endpoint,
    /// The data-plane listen address, if different from the advertised one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_data: Option<Endpoint>,
    /// The control-plane listen address, if different from the advertised one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_control: Option<Endpoint>,
    /// The management-plane listen address, if different from the advertised one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_management: Option<Endpoint>,
    /// Microseconds that a data thread busy-polls before sleeping; 0 disables polling. Serialised only if set, because
    /// release 0.2 rejects the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub busy_poll_us: Option<u64>,
    /// The memory that the server may use, in bytes or as a size like "8GiB". The default follows from the server's
    /// cgroup and host. Serialised only if set, because release 0.3 rejects the key.
    #[serde(default, deserialize_with = "size", skip_serializing_if = "Option::is_none")]
    pub memory_limit: Option<u64>,
    /// Seconds for which a cluster that was restored from a backup keeps stale replicas, and volumes whose deletion
    /// this server missed. Serialised only if set, because release 0.4 rejects the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_grace_s: Option<u64>,
    /// Milliseconds that a new chunk of a coded pool rests before it is sealed; 0 seals whatever gains space. The
    /// variable `PFLEX_SEAL_AGE_MS` overrides it. Serialised only if set, because release 0.4 rejects the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seal_age_ms: Option<u64>,
    /// The storage devices listed in the server's configuration file.
    #[serde(default)]
    pub device: Vec<DeviceFile>,
}

/// A `[[device]]` entry of the configuration file.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct DeviceFile {
    /// The device's path: a raw block device, or a file that is created and formatted if it does not exist.
    pub path: PathBuf,
    /// Size of the device's backing file if it must be created; ignored if the file exists.
    #[serde(default = "default_size_bytes")]
    pub size_bytes: u64,
    /// The journal size at format time. Defaults to 1/64 of the device, at least 64 MiB and at most 1 GiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journal_bytes: Option<u64>,
    /// The device's storage pool; empty means the first pool of the server's protection domain. Used only when the
    /// device first registers.
    #[serde(default)]
    pub pool: String,
    /// Allocate all space of a new device file up front, so that it cannot run out later.
    #[serde(default)]
    pub preallocate: bool,
    /// Allocate a file's space only as blocks are written. By default a chunk's whole MiB is allocated before its first
    /// write is acknowledged; without that a full file system takes the device out of service.
    #[serde(default)]
    pub sparse: bool,
    /// Format a blank raw block device, so that a new disk comes into use at the next start. A disk with any content is
    /// never formatted, nor is a second disk for the same entry.
    #[serde(default)]
    pub format_if_blank: bool,
    /// Allows backing storage whose space is not guaranteed: a thin volume or a copy-on-write file system.
    #[serde(default)]
    pub allow_thin: bool,
    /// Uses whatever is at `path`, even an attached volume, as for a cluster on the volumes of another. Serialised only
    /// if set, because release 0.6 rejects the key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_volume: bool,
    /// `false` formats the device with its metadata in the data directory, so that release 0.4.0 can open it.
    /// Serialised only if set, because that release rejects the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub self_contained: Option<bool>,
    /// `false` never discards freed space. Serialised only if set, because release 0.5 rejects the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discard: Option<bool>,
    /// At a start or reload the device grows to this size: a file is extended, and a disk is used as far as it reaches.
    /// Serialised only if set, because release 0.5 rejects the key.
    #[serde(default, deserialize_with = "size", skip_serializing_if = "Option::is_none")]
    pub grow_to: Option<u64>,
    /// Set by [`KnownDisks::locate`](super::KnownDisks::locate) if this entry has had a raw disk in service. `path` is
    /// then where that disk is now.
    #[serde(skip)]
    pub known: Option<KnownDisk>,
}

impl DeviceFile {
    /// Returns the path as the configuration gives it.
    pub fn configured_path(&self) -> &Path {
        self.known.as_ref().map_or(&self.path, |known| &known.configured_path)
    }

    /// Whether a path that leads nowhere names a missing disk, and not a file that the server creates.
    pub fn may_not_be_created(&self) -> bool {
        self.known.is_some()
            || self.path.is_symlink()
            || crate::device::raw_disk_claim::is_among_device_nodes(&self.path)
    }

    /// Whether the path leads to an attached volume, which must be neither read nor written.
    pub fn leads_to_volume(&self) -> bool {
        !self.allow_volume && crate::device::attached_volume::is_at(&self.path)
    }

    /// Whether both are the same entry of the configuration, whatever their disks are called now.
    pub(super) fn is_same_entry(&self, other: &Self) -> bool {
        self.configured_path() == other.configured_path()
    }

    /// Whether `row` is the device that this entry has open. A failed disk may have lost its name to another.
    pub(super) fn is_registered_as(&self, row: &RegisteredDevice) -> bool {
        let uuid = self.known.as_ref().and_then(|known| known.uuid);
        row.path == self.path.display().to_string() && uuid.is_none_or(|uuid| row.uuid == uuid.as_bytes())
    }
}

fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "write a whole number of bytes, or a size in quotes like \"8GiB\"")]
    enum Size {
        Bytes(u64),
        Text(String),
    }
    match Size::deserialize(deserializer)? {
        Size::Bytes(bytes) => Ok(Some(bytes)),
        Size::Text(text) => parse_size(&text).map(Some).map_err(D::Error::custom),
    }
}

fn default_data() -> Endpoint {
    Endpoint::new("127.0.0.1", 9700)
}

fn default_control() -> Endpoint {
    Endpoint::new("127.0.0.1", 9100)
}

fn default_management() -> Endpoint {
    Endpoint::new("127.0.0.1", 9200)
}

const fn default_size_bytes() -> u64 {
    16 << 30
}

/// Smaller devices could not hold their journal, their metadata and a few chunks.
pub const MIN_SIZE_BYTES: u64 = 256 << 20;
/// Maximum devices per server. Each has a thread; the limit matches PowerFlex's.
const MAX_DEVICES: usize = 64;

/// The validated SDS configuration.
#[derive(Clone, Debug)]
pub struct SdsConfig {
    pub(crate) name: String,
    pub(crate) mdm: Vec<Endpoint>,
    pub(crate) data_dir: PathBuf,
    pub(crate) data: Port,
    pub(crate) control: Port,
    pub(crate) management: Port,
    pub(crate) busy_poll: Duration,
    pub(crate) restore_grace: Duration,
    pub(crate) seal_age: Duration,
    pub(crate) memory_limit: Option<u64>,
    pub(crate) devices: Vec<DeviceFile>,
}

/// Why a storage server's configuration file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The server's configuration file lists no MDM address.
    #[error("`mdm` is empty; give at least one HOST:PORT")]
    NoMdm,
    /// The server name in the configuration file is invalid.
    #[error("`name` is {}; use 1 to 63 letters, digits, `-`, `_` or `.`, the first a letter or digit", quoted(.0))]
    Name(String),
    /// The server's configuration file lists no devices, or too many.
    #[error("there are {0} `[[device]]` entries; give 1 to {MAX_DEVICES}")]
    Devices(usize),
    /// A device in the server's configuration file is below the minimum size.
    #[error(
        "device {path} is too small: `size_bytes` is {size}; give at least {MIN_SIZE_BYTES} ({})",
        format_size(MIN_SIZE_BYTES)
    )]
    TooSmall {
        /// The path of the configured device that is too small.
        path: PathBuf,
        /// The configured size in bytes of the device that is too small.
        size: u64,
    },
    /// The busy-polling time (`busy_poll_us`) in the server's configuration file is too large.
    #[error("`busy_poll_us` is {0}; give at most {MAX_BUSY_POLL_US}")]
    BusyPoll(u64),
    /// The variable that overrides `seal_age_ms` is no number.
    #[error("PFLEX_SEAL_AGE_MS is {}; give a whole number of milliseconds", quoted(.0))]
    SealAge(String),
    /// The configured `memory_limit` is too small for the server's devices, even while they are empty.
    #[error("`memory_limit` is {}; give at least {} for these devices", format_size(*limit), format_size(*minimum))]
    MemoryLimit {
        /// The configured limit in bytes.
        limit: u64,
        /// The smallest limit for this number of devices.
        minimum: u64,
    },
    /// The server's configuration file lists the same device path twice.
    #[error("device {0} is listed twice; remove one")]
    DuplicateDevice(PathBuf),
}

impl ConfigFile {
    /// Validates the configuration.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn validate(self) -> Result<SdsConfig, ConfigError> {
        if self.mdm.is_empty() {
            return Err(ConfigError::NoMdm);
        }
        if !is_legal_name(&self.name) {
            return Err(ConfigError::Name(self.name));
        }
        if self.device.is_empty() || self.device.len() > MAX_DEVICES {
            return Err(ConfigError::Devices(self.device.len()));
        }
        for (index, device) in self.device.iter().enumerate() {
            if device.size_bytes < MIN_SIZE_BYTES {
                return Err(ConfigError::TooSmall { path: device.path.clone(), size: device.size_bytes });
            }
            if self.device[..index].iter().any(|earlier| earlier.path == device.path) {
                return Err(ConfigError::DuplicateDevice(device.path.clone()));
            }
        }
        let busy_poll_us = self.busy_poll_us.unwrap_or(BUSY_POLL_US);
        if busy_poll_us > MAX_BUSY_POLL_US {
            return Err(ConfigError::BusyPoll(busy_poll_us));
        }
        let seal_age_ms = match std::env::var("PFLEX_SEAL_AGE_MS") {
            Ok(text) if !text.is_empty() => Some(text.parse().map_err(|_| ConfigError::SealAge(text.clone()))?),
            Ok(_) | Err(_) => self.seal_age_ms,
        };
        let minimum = memory::minimum_bytes(self.device.len());
        if let Some(limit) = self.memory_limit.filter(|limit| *limit < minimum) {
            return Err(ConfigError::MemoryLimit { limit, minimum });
        }
        let [data, control, management] = resolve_ports([
            PortConfig { advertised: self.data, listen: self.listen_data },
            PortConfig { advertised: self.control, listen: self.listen_control },
            PortConfig { advertised: self.management, listen: self.listen_management },
        ]);
        Ok(SdsConfig {
            name: self.name,
            mdm: self.mdm,
            data_dir: self.data_dir,
            data,
            control,
            management,
            busy_poll: Duration::from_micros(busy_poll_us),
            restore_grace: self.restore_grace_s.map_or(crate::worker::RESTORE_GRACE, Duration::from_secs),
            seal_age: seal_age_ms.map_or(crate::worker::SEAL_AGE, Duration::from_millis),
            memory_limit: self.memory_limit,
            devices: self.device,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(path: &str) -> DeviceFile {
        DeviceFile {
            path: path.into(),
            size_bytes: 1 << 30,
            journal_bytes: None,
            pool: String::new(),
            preallocate: false,
            sparse: false,
            format_if_blank: false,
            allow_thin: false,
            allow_volume: false,
            self_contained: None,
            discard: None,
            grow_to: None,
            known: None,
        }
    }

    fn file() -> ConfigFile {
        ConfigFile {
            name: "sds1".into(),
            mdm: vec![Endpoint::new("127.0.0.1", 8001)],
            data_dir: "/tmp/x".into(),
            data: default_data(),
            control: default_control(),
            management: default_management(),
            listen_data: None,
            listen_control: None,
            listen_management: None,
            busy_poll_us: None,
            restore_grace_s: None,
            seal_age_ms: None,
            memory_limit: None,
            device: vec![device("/tmp/x/device0")],
        }
    }

    #[test]
    fn the_memory_limit_is_a_number_or_a_size_and_has_a_minimum() {
        let validate = |limit: &str| {
            let json = r#"{"name": "s", "mdm": ["127.0.0.1:1"], "data_dir": "/x", "device": [{"path": "/d"}]"#;
            let file = serde_json::from_str::<ConfigFile>(&format!(r#"{json}, "memory_limit": {limit}}}"#));
            let config = file.map_err(|error| error.to_string())?.validate().map_err(|error| error.to_string())?;
            Ok::<_, String>(config.memory_limit)
        };
        assert_eq!([validate("1073741824"), validate(r#""1GiB""#)], [Ok(Some(1 << 30)), Ok(Some(1 << 30))]);
        assert!(validate(r#""224MiB""#).is_ok());
        assert_eq!(
            validate(r#""223MiB""#).unwrap_err(),
            "`memory_limit` is 223 MiB; give at least 224 MiB for these devices"
        );
        assert!(validate(r#""much""#).unwrap_err().contains("a size is a number and a unit"));
        assert!(validate("-1").unwrap_err().contains("a whole number of bytes"));
        assert!(!serde_json::to_string(&file()).unwrap().contains("memory_limit"), "release 0.3 rejects the key");
    }

    #[test]
    fn each_mistake_is_named() {
        assert!(file().validate().is_ok());
        assert!(matches!(ConfigFile { mdm: vec![], ..file() }.validate(), Err(ConfigError::NoMdm)));
        assert!(matches!(ConfigFile { name: "a b".into(), ..file() }.validate(), Err(ConfigError::Name(_))));
        assert!(matches!(ConfigFile { device: vec![], ..file() }.validate(), Err(ConfigError::Devices(0))));
        let small = DeviceFile { size_bytes: 4096, ..device("/d") };
        assert!(matches!(ConfigFile { device: vec![small], ..file() }.validate(), Err(ConfigError::TooSmall { .. })));
        let excessive_polling = ConfigFile { busy_poll_us: Some(10_001), ..file() };
        assert!(matches!(excessive_polling.validate(), Err(ConfigError::BusyPoll(10_001))));
        let twice = vec![device("/d"), device("/d")];
        assert!(matches!(ConfigFile { device: twice, ..file() }.validate(), Err(ConfigError::DuplicateDevice(_))));
    }
}
