//! The CSI driver against a real cluster, called as the sidecars and the kubelet call it. `make test-kubernetes` runs
//! the driver in Kubernetes.

mod controller;
#[path = "../kit/mod.rs"]
mod kit;
mod node;
mod plugin;
mod socket;
