//! The management console: web pages, alerts and an HTTP API for the cluster. No other component depends on it, it
//! catches up after downtime, and several instances can run.
//!
//! The console reaches the cluster only by gRPC. Its SQLite file holds user state (sessions, acknowledgements) and
//! history (alerts, samples).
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
