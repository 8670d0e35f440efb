//! Where a device keeps its metadata, as the command line and the console show it.

use crate::pb::{Device, MetadataLocation};

impl Device {
    /// Returns where the device's metadata is, or `None` if the MDM does not know.
    pub fn metadata_location(&self) -> Option<MetadataLocation> {
        self.metadata.as_ref().map(|metadata| metadata.location())
    }
}

impl MetadataLocation {
    /// Returns the word for lists. Programs compare it, so its spelling is fixed.
    pub const fn label(self) -> &'static str {
        match self {
            Self::DataDir => "data_dir",
            Self::Converting => "converting",
            Self::Device => "device",
        }
    }
}
