//! Tests of the state machine, grouped by feature, plus random sequences of all commands.

mod auth;
mod capacity;
mod chores;
mod cluster;
mod erasure;
mod health;
mod invariant_checks;
mod nvme;
mod nvme_options;
mod pg;
mod projects;
mod random_commands;
mod rebuild;
mod recovery;
mod replication;
mod snapshot;
mod testing;
mod topology;
mod volume;
mod volume_backup;
mod why;

use testing::world::{World, code};
