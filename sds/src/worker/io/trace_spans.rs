//! Tracing spans for a device's work on client requests. Without a collector no spans are created, at no cost.

use pflex_common::{
    frame_io::Frame,
    telemetry::trace::{self, ActiveSpan, Context},
};
use pflex_proto::{frame::TraceBytes, ids::DeviceId};

use super::pending_requests::{PendingRequest, RequestKind};

/// The tracing span of a client request, from arrival to reply. Boxed, because a pending request is moved often.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestSpan(Option<Box<Traced>>);

#[derive(Clone, Debug)]
struct Traced {
    /// The client's trace context, which is forwarded if this server exports no spans itself.
    client_context: Option<Context>,
    own: Option<ActiveSpan>,
}

impl RequestSpan {
    pub(crate) fn from_frame(frame: &Frame) -> Self {
        let own = trace::is_enabled().then(|| ActiveSpan::server(frame.trace));
        let is_traced = own.is_some() || frame.trace.is_some();
        Self(is_traced.then(|| Box::new(Traced { client_context: frame.trace, own })))
    }

    /// Returns the trace context to forward to the other replicas.
    pub(crate) fn context_to_forward(&self) -> Option<TraceBytes> {
        let traced = self.0.as_ref()?;
        traced.own.as_ref().map(ActiveSpan::context).or(traced.client_context).map(Context::to_bytes)
    }

    /// Ends the span. `refusal` returns the reason if the request failed, and is called only if there is a span.
    pub(crate) fn end(&self, device: DeviceId, request: &PendingRequest, refusal: impl FnOnce() -> Option<String>) {
        let Some(span) = self.0.as_ref().and_then(|traced| traced.own) else { return };
        span.end(refusal(), || {
            let name = match request.kind {
                RequestKind::Read => "sds read",
                RequestKind::Allocation => "sds allocation",
                RequestKind::Changes(_) => "sds changes",
                RequestKind::Write => "sds write",
                RequestKind::Flush => "sds flush",
            };
            (name, vec![("pflex.device.id", device.to_string()), ("pflex.group.id", request.pg.to_string())])
        });
    }
}
