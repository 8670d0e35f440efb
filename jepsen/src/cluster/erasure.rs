//! The erasure coding of a test cluster's default pool.

use std::{fmt, str::FromStr};

use serde::Deserialize;

use super::{Cluster, ClusterError, Process, failed};

/// The servers' `seal_age_ms`: data that rests for about a second is sealed, so that every fault meets seals.
pub(super) const SEAL_AGE_MS: &str = "200";
const SCHEMES: [(u32, u32); 5] = [(2, 1), (2, 2), (4, 1), (4, 2), (8, 2)];

/// An erasure scheme, k+m.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scheme {
    /// The number of data shards, k.
    pub data: u32,
    /// The number of parity shards, m, which is also the number of failures that a pool survives.
    pub parity: u32,
}

/// A row of `pg list`. Devices are listed as SERVER/DEVICE.
#[derive(Debug, Deserialize)]
pub(crate) struct Placement {
    pub(crate) id: String,
    pub(crate) copies: Vec<String>,
    #[serde(default)]
    pub(crate) in_sync: Vec<String>,
    /// By position. Empty in a replicated pool.
    #[serde(default)]
    pub(crate) holders: Vec<String>,
}

impl Scheme {
    /// Returns the number of servers with which a pool heals from the loss of m.
    pub const fn servers(self) -> u32 {
        self.data + 2 * self.parity
    }
}

impl FromStr for Scheme {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = SCHEMES.map(|(data, parity)| Self { data, parity });
        let unknown = || format!("choose from {}", all.map(|scheme| scheme.to_string()).join(", "));
        all.into_iter().find(|scheme| scheme.to_string() == text).ok_or_else(unknown)
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl Placement {
    /// Whether `server` has a replica or shards of the PG, up to date or not.
    pub(crate) fn is_on(&self, server: Process) -> bool {
        let prefix = format!("{server}/");
        self.copies.iter().chain(&self.holders).any(|device| device.starts_with(&prefix))
    }

    /// Returns the server of each holder, by position.
    pub(crate) fn holding_servers(&self) -> impl Iterator<Item = &str> {
        self.holders.iter().filter_map(|device| device.split('/').next())
    }
}

impl Cluster {
    /// Returns the PGs of all pools.
    pub(crate) fn placements(&self) -> Result<Vec<Placement>, ClusterError> {
        serde_json::from_str(&self.expect("pg list -o json --timeout 5s", &[])?)
            .map_err(|error| failed("read pg list")(error.into()))
    }

    /// Returns the number of PGs that have a replica or shards on `server`.
    pub(crate) fn pgs_on(&self, server: Process) -> Result<usize, ClusterError> {
        Ok(self.placements()?.iter().filter(|pg| pg.is_on(server)).count())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::Role;

    #[test]
    fn only_the_products_schemes_are_accepted() {
        assert_eq!("4+2".parse::<Scheme>().map(Scheme::servers), Ok(8));
        assert_eq!("3+1".parse::<Scheme>().unwrap_err(), "choose from 2+1, 2+2, 4+1, 4+2, 8+2");
    }

    #[test]
    fn a_pg_is_also_on_the_holders_without_a_replica() {
        let row = json!({"id": "1.0", "copies": ["sds2/2", "sds3/3"], "holders": ["sds2/2", "sds3/3", "sds12/4"]});
        let pg: Placement = serde_json::from_value(row).unwrap();
        assert_eq!([0, 1, 11].map(|index| pg.is_on(Process { role: Role::Sds, index })), [false, true, true]);
    }
}
