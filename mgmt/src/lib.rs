//! The console: what the cluster says of itself, as pages, alerts and an HTTP API. Nothing depends on it: its loss costs the
//! console and nothing else, it catches up by itself, and several can run.
//!
//! It knows the cluster by gRPC alone. What it keeps in its own SQLite file is about people (sessions, acknowledgements) and
//! about the past (alerts, samples).
//!
//! Reading order: [`config`], [`daemon`]; without I/O [`show`], [`samples`], [`alert`]; then [`store`], [`cluster`] (what is
//! read, and calls for a viewer), [`http`], [`notify`], [`login`], [`https`], [`web`], [`gateway`].
//! [`client`] is for programs that speak to a console.

mod alert;
mod client;
mod cluster;
mod config;
mod daemon;
mod gateway;
mod http;
mod https;
mod login;
mod notify;
mod proxy;
mod samples;
mod show;
mod store;
mod web;

pub use client::{CallError, ConsoleClient};
pub use config::{ConfigError, ConfigFile, MgmtConfig};
pub use daemon::{MgmtError, run};
pub use https::HttpsError;
