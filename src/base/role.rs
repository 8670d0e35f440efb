//! The four daemon roles, and the paths of their files in the Debian package.

use std::path::PathBuf;

use pflex_mdm::daemon_ports;
use pflex_proto::pb::ComponentKind;

pflex_proto::spelled! {
    /// A kind of daemon.
    #[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) enum Role {
        /// Metadata manager.
        Mdm = "mdm",
        /// Storage server.
        Sds = "sds",
        /// Storage client.
        Sdc = "sdc",
        /// Console.
        Mgmt = "mgmt",
    }
}

impl Role {
    pub(crate) const fn kind(self) -> ComponentKind {
        match self {
            Self::Mdm => ComponentKind::Mdm,
            Self::Sds => ComponentKind::Sds,
            Self::Sdc => ComponentKind::Sdc,
            Self::Mgmt => ComponentKind::Mgmt,
        }
    }

    /// The configuration keys and numbers of the ports that a daemon that has joined offers to other hosts.
    pub(crate) const fn ports(self) -> &'static [(&'static str, u16)] {
        match self {
            Self::Mdm => daemon_ports::MDM,
            Self::Sds => daemon_ports::SDS,
            Self::Sdc => daemon_ports::SDC,
            Self::Mgmt => &[],
        }
    }

    pub(crate) fn unit(self) -> String {
        format!("pflex-{self}.service")
    }

    /// Returns the path of the configuration file that this daemon's systemd unit reads.
    pub(crate) fn system_config(self) -> PathBuf {
        format!("/etc/pflex/{self}.toml").into()
    }

    pub(crate) fn system_data_dir(self) -> PathBuf {
        format!("/var/lib/pflex/{self}").into()
    }

    /// Returns the path of the configuration file that this daemon writes when it joins a cluster with `--join`.
    pub(crate) fn joined_config(self) -> PathBuf {
        self.system_data_dir().join(format!("{self}.toml"))
    }
}
