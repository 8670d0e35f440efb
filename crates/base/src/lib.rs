//! Types and rules that all components share. Nothing here needs a runtime, so the pure cores may use it.
//!
//! Reading order:
//! - Cluster: [`map`], [`endpoint`], [`host_addresses`], [`name`], [`clock`], [`grace`], [`retention`], [`claim`],
//!   [`compat`].
//! - Tables: [`cow_map`] (an ordered map with cheap copies), [`fast_map`], [`scan_probe`].
//! - Keys: [`certificate`] (identities in certificates), [`volume_wrapping_keys`].
//! - Users: [`input`] parses what they type, and [`display`] formats what they read.

pub mod certificate;
pub mod claim;
pub mod clock;
pub mod compat;
pub mod cow_map;
pub mod display;
pub mod endpoint;
pub mod fast_map;
pub mod grace;
pub mod host_addresses;
pub mod input;
pub mod map;
pub mod name;
pub mod retention;
pub mod scan_probe;
pub mod volume_wrapping_keys;
