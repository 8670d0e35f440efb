//! A device's physical disk, as the command line and the console show it.

use crate::pb::{Device, DiskHealth};

impl Device {
    /// Returns the health of the device's disk, which is unknown until its server has reported it.
    pub fn disk_health(&self) -> DiskHealth {
        self.disk.as_ref().map_or(DiskHealth::Unknown, |disk| disk.health())
    }
}

impl DiskHealth {
    /// Returns the word for lists. Programs compare it, so its spelling is fixed.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Ok => "ok",
            Self::Worn => "worn",
            Self::Warning => "warning",
            Self::Failing => "failing",
        }
    }
}
