//! Administers a cluster. The command line, the console, both HTTP APIs, the CSI driver and the workers use it.
//!
//! Every operation that changes the cluster is a method of [`Admin`], in the module of its noun, with its guards, steps
//! and warnings. Front ends only parse and render. [`mdm_read!`] and [`mdm_list!`] call the methods that change
//! nothing. `examples/handover.rs` shows both.
//!
//! An operation that can take hours is offered as one step, which the front end repeats: only the front end can renew
//! its login meanwhile, and only it knows how long its user will wait.

// Declared first, because its macros are visible only to the modules below.
#[macro_use]
mod operation;

pub mod backup;
mod call;
mod client;
pub mod client_io;
mod cluster;
mod device;
mod domain;
mod events;
pub mod grace;
mod joining;
pub mod mapping;
pub mod members;
pub mod node;
mod nvme;
pub mod pg;
pub mod pool;
pub mod probe;
mod project;
mod properties;
pub mod recovery;
mod replication;
pub mod schedule;
mod server;
pub mod snapshot;
pub mod usage;
pub mod user;
mod volume;

pub use call::{Admin, DRY_RUN_ATTEMPT_TIMEOUT};
pub use pflex_common::mdm::MdmError;
pub use pflex_proto::{pb, rpc};

/// Calls a method that changes nothing: `mdm_read!(admin, Admin.list_volumes(request))`. Further
/// arguments go to the `read` of a wrapper around [`Admin`].
#[macro_export]
macro_rules! mdm_read {
    ($admin:expr, $service:ident . $method:ident ($request:expr)) => {
        $admin.read($crate::rpc::$service::$method, $request).await
    };
    ($wrapper:expr, $what:expr, $freshness:expr, $service:ident . $method:ident ($request:expr)) => {
        $wrapper.read($crate::rpc::$service::$method, $request, $what, $freshness).await
    };
}

/// Returns all rows of a paged list of the `Lists` service: `mdm_list!(admin, sds(ListRequest::default()))`.
#[macro_export]
macro_rules! mdm_list {
    ($admin:expr, $rows:ident ($request:expr)) => {
        $admin.list($crate::rpc::Lists::$rows, $request, |page| page.$rows).await
    };
}
