//! Tracing spans for a device's work on client requests. Without a collector no spans are created, at no cost.

use pflex_common::{
    frame_io::Frame,
    telemetry::trace::{self, ActiveSpan, Context},
};
use pflex_proto::{frame::TraceBytes, ids::DeviceId};

use super::pending_requests::{PendingRequest, RequestKind};

/// The tracing span of a client request, from arrival to reply.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestSpan {
    /// The client's trace context, which is forwarded if this server exports no spans itself.
    client_context: Option<Context>,
    own: Option<ActiveSpan>,
}

impl RequestSpan {
    pub(crate) fn from_frame(frame: &Frame) -> Self {
        Self { client_context: frame.trace, own: trace::is_enabled().then(|| ActiveSpan::server(frame.trace)) }
    }

    /// Returns the trace context to forward to the other replicas.
    pub(crate) fn context_to_forward(&self) -> Option<TraceBytes> {
        self.own.as_ref().map(ActiveSpan::context).or(self.client_context).map(Context::to_bytes)
    }

    /// Ends the span. `refusal` returns the reason if the request failed, and is called only if there is a span.
    pub(crate) fn end(self, device: DeviceId, request: &PendingRequest, refusal: impl FnOnce() -> Option<String>) {
        let Some(span) = self.own else { return };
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
