//! The CSI messages, clients and servers, generated from `proto/`. Do not log a request: it may contain secrets.
#![allow(missing_docs, unreachable_pub, clippy::all, reason = "generated; the CSI specification documents it")]

tonic::include_proto!("csi.v1");
