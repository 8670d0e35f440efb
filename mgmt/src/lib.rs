//! The management console: web pages, alerts and an HTTP API for the cluster. No other component depends on it, it
//! catches up after downtime, and several instances can run.
//!
//! The console reaches the cluster only by gRPC. Its SQLite file holds user state (sessions, acknowledgements) and
//! history (alerts, samples).
//!
//! Reading order: [`config`], [`daemon`]; without I/O [`formatting`], [`metric_downsampling`], [`alert`]; then
//! [`store`], [`cluster`] (polling, and MDM calls on behalf of a user), [`http_client`], [`notify`], [`login`],
//! [`https_certificate`], [`web`], [`powerflex_api`]. [`api_client`] is the client of the console's HTTP API.

mod alert;
mod api_client;
mod cluster;
mod config;
mod daemon;
mod formatting;
mod heartbeat;
mod http_client;
mod https_certificate;
mod login;
mod metric_downsampling;
mod notify;
mod object_history;
mod powerflex_api;
mod proxy_from_env;
mod store;
pub(crate) mod web;

pub use api_client::{CallError, ConsoleClient};
pub use config::{ConfigError, ConfigFile, MgmtConfig};
pub use daemon::{MgmtError, run};
pub use https_certificate::HttpsError;
