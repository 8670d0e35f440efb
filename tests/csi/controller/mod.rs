//! The controller plugin.
