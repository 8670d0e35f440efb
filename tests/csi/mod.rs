//! The CSI driver against a real cluster, called as the sidecars and the kubelet call it. `make test-kubernetes` runs
//! the driver in Kubernetes.

pub(crate) mod controller;
mod node;
mod plugin;
mod socket;
