//! Administers a cluster. The command line, the console, the PowerFlex API, the CSI driver and the workers use it.
//!
//! [`mdm_read!`] and [`mdm_write!`] call any method of the gRPC API through an [`Admin`]. Operations of several steps
//! are its methods. `examples/handover.rs` shows both.

mod call;
pub mod client_io;
mod events;
pub mod grace;
pub mod keys;
pub mod mapping;
pub mod pg;
pub mod pool;
pub mod probe;
mod properties;
pub mod usage;

pub use call::Admin;
pub use pflex_common::mdm::MdmError;
pub use pflex_proto::{pb, rpc};

/// Calls a method that changes nothing, or is idempotent: `mdm_read!(admin, Admin.list_volumes(request))`. Further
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

/// Calls a method exactly once despite retries: `mdm_write!(admin, Admin.create_volume(request))`. A further argument
/// goes to the `write` of a wrapper around [`Admin`].
#[macro_export]
macro_rules! mdm_write {
    ($admin:expr, $service:ident . $method:ident ($request:expr)) => {
        $admin.write($crate::rpc::$service::$method, $request, |it| &mut it.request).await
    };
    ($wrapper:expr, $what:expr, $service:ident . $method:ident ($request:expr)) => {
        $wrapper.write($crate::rpc::$service::$method, $request, |it| &mut it.request, $what).await
    };
}

/// Returns all rows of a paged list of the `Lists` service: `mdm_list!(admin, sds(ListRequest::default()))`.
#[macro_export]
macro_rules! mdm_list {
    ($admin:expr, $rows:ident ($request:expr)) => {
        $admin.list($crate::rpc::Lists::$rows, $request, |page| page.$rows).await
    };
}
