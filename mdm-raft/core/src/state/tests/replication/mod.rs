//! Tests of replication between two state machines.

mod after_recovery;
mod commands;
mod projects;
mod protection;
mod simulation;
mod site;
