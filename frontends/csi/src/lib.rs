//! Kubernetes support: the CSI driver, and the operator that the Helm chart runs.
//!
//! The [`controller`] turns claims into volumes and mappings. The [`node`] plugin attaches and mounts them; it has no
//! credentials, and talks only to the SDC and the attach service of its host. Both are served by [`server`]. The
//! [`operator`] joins new pods to the cluster, and lets pods restart only while that is safe.

mod capability;
pub mod cluster;
pub mod controller;
mod handle;
mod identity;
mod names;
pub mod node;
mod operations;
pub mod operator;
pub mod pb;
pub mod server;
