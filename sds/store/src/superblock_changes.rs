//! Changes to the superblock of an open store.

use std::io;

use pflex_checksum::ChecksumKind;
use pflex_proto::ids::{ClusterGeneration, DeviceId};

use super::{
    Store, Superblock,
    error::{OpenError, Poison},
};

impl Store {
    /// Records that the MDM has registered this incarnation and knows of any reinitialisation: stores the assigned id
    /// and clears `reinitialized`. Blocks for two small durable writes if the superblock changes, which is rare.
    ///
    /// # Errors
    /// When writing fails; the store is out of service then.
    pub fn mark_registered(&mut self, device: DeviceId) -> Result<(), OpenError> {
        if self.superblock.device == device && !self.superblock.reinitialized {
            return Ok(());
        }
        self.change_superblock(Superblock { device, reinitialized: false, ..self.superblock })
    }

    /// Records the cluster generation in which the device has registered. Blocks like [`Self::mark_registered`].
    ///
    /// # Errors
    /// When writing fails; the store is out of service then.
    pub fn mark_generation(&mut self, cluster_generation: ClusterGeneration) -> Result<(), OpenError> {
        if self.superblock.self_contained && self.superblock.cluster_generation < cluster_generation {
            return self.change_superblock(Superblock { cluster_generation, ..self.superblock });
        }
        // A conversion stores it.
        self.superblock.cluster_generation = self.superblock.cluster_generation.max(cluster_generation);
        Ok(())
    }

    /// Upgrades the superblock to the layered format, so that earlier builds refuse the device instead of reading only
    /// layer 0. Blocks like [`Self::mark_registered`], once per device. The first change above layer 0 triggers it,
    /// because a joining replica can receive such writes before it learns of any snapshot.
    pub(super) fn allow_layers(&mut self) -> Result<(), OpenError> {
        if self.superblock.layered {
            return Ok(());
        }
        self.change_superblock(Superblock { layered: true, ..self.superblock })
    }

    /// Must precede the first XXH3 checksum of a local block. Earlier builds then refuse the device, instead of taking
    /// such blocks for damaged. Blocks like [`Self::mark_registered`], once per device.
    ///
    /// # Errors
    /// When writing fails; the store is out of service then.
    pub fn allow_xxh3(&mut self) -> Result<(), Poison> {
        if self.superblock.checksum == ChecksumKind::Xxh3 {
            return Ok(());
        }
        if let Some(poison) = self.poison() {
            return Err(poison.clone());
        }
        let changed = self.change_superblock(Superblock { checksum: ChecksumKind::Xxh3, ..self.superblock });
        changed.map_err(|error| self.poisoned_by("writing the superblock", error))
    }

    pub(super) fn change_superblock(&mut self, superblock: Superblock) -> Result<(), OpenError> {
        let superblock = Superblock { sequence: self.superblock.sequence + 1, ..superblock };
        if let Err(error) = superblock.write(self.databases.device.as_ref()) {
            self.fail("writing the superblock", io::Error::other(error.to_string()));
            return Err(error);
        }
        self.superblock = superblock;
        Ok(())
    }
}
