//! A strict NBD client, a controllable block device and a CA for the NBD tests.

pub(super) mod fake_device;
