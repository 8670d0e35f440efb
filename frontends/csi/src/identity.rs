//! The CSI Identity service.
