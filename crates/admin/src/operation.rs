//! How the modules of this crate declare an operation, and how a guard refuses one.

use pflex_proto::grpc_error_status::{self, Reason};

use crate::MdmError;

/// Calls a method exactly once despite retries: `write_once!(admin, Admin.create_volume(request))`.
macro_rules! write_once {
    ($admin:expr, $service:ident . $method:ident ($request:expr)) => {
        $admin.write($crate::rpc::$service::$method, $request, |it| &mut it.request).await
    };
}

/// Declares operations that are a single call, as methods of `Admin`: `name = Service.method(Request) -> Reply;`.
/// Those after `idempotent:` have no request id. To give one a guard, write it out as a method of the same name.
macro_rules! operations {
    (idempotent: $($lines:tt)*) => { operations! { @mdm_read $($lines)* } };
    (@$call:ident $($name:ident = $service:ident . $method:ident ($request:ident) -> $reply:ident;)*) => {
        impl $crate::Admin {$(
            #[doc = concat!("Calls `", stringify!($service), ".", stringify!($method), "`.")]
            pub async fn $name(&self, request: $crate::pb::$request) -> Result<$crate::pb::$reply, $crate::MdmError> {
                $call!(self, $service.$method(request))
            }
        )*}
    };
    ($name:ident = $($lines:tt)*) => { operations! { @write_once $name = $($lines)* } };
}

/// Refuses as the MDM would, so that every front end derives its exit status or HTTP status from the reason.
pub(crate) fn refusal(reason: Reason, why: impl Into<String>) -> MdmError {
    MdmError::Refused(Box::new(grpc_error_status::status(reason, why.into())))
}

pub(crate) fn is_not_found(error: &MdmError) -> bool {
    error.reason() == Some(Reason::NotFound)
}
