//! Replication between two real clusters on this host.

mod consistency;
mod outages;
mod pairing;
mod protection;
mod role_changes;
mod volume_changes;

use crate::kit::sites;
