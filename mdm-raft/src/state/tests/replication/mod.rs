//! Tests of replication between two state machines.

mod commands;
mod simulation;
mod site;
