//! Tracing spans for a device's work on client requests. Without a collector no spans are created, at no cost.

use std::collections::VecDeque;

use pflex_common::{
    frames::Frame,
    telemetry::trace::{self, Context, Kind, Started},
};
use pflex_proto::{
    frame::TraceBytes,
    ids::{DeviceId, PgId},
};

use super::pending::{Asks, Pending};
use crate::replication::EffectTicket;

/// The span of a request, from arrival to reply.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestSpan {
    /// The client's trace context, which is forwarded if this server exports no spans itself.
    arrived: Option<Context>,
    own: Option<Started>,
}

impl RequestSpan {
    pub(super) fn of(frame: &Frame) -> Self {
        Self { arrived: frame.trace, own: trace::is_on().then(|| Started::server(frame.trace)) }
    }

    /// Returns the trace context to forward to the other replicas.
    pub(super) fn passed_on(&self) -> Option<TraceBytes> {
        self.own.as_ref().map(Started::context).or(self.arrived).map(Context::to_bytes)
    }

    /// Ends the span. `refusal` returns the reason if the request failed, and is called only if there is a span.
    pub(super) fn end(self, device: DeviceId, request: &Pending, refusal: impl FnOnce() -> Option<String>) {
        let Some(span) = self.own else { return };
        span.end(refusal(), || {
            let name = match request.asks {
                Asks::Read => "sds read",
                Asks::Allocation => "sds allocation",
                Asks::Changes(_) => "sds changes",
                Asks::Write => "sds write",
                Asks::Flush => "sds flush",
            };
            (name, vec![("pflex.device.id", device.to_string()), ("pflex.group.id", request.pg.to_string())])
        });
    }
}

/// The spans of one PG's writes that are not yet durable in the journal.
#[derive(Debug, Default)]
pub(super) struct JournalSpans {
    under_way: VecDeque<(EffectTicket, Started)>,
}

impl JournalSpans {
    /// Starts the span of a traced write that is about to be submitted to the store.
    pub(super) fn begin(trace: Option<TraceBytes>) -> Option<Started> {
        let request = trace.filter(|_| trace::is_on()).and_then(|trace| Context::from_bytes(&trace))?;
        Some(Started::within(request, Kind::Internal))
    }

    /// Tracks the span of a write that was submitted to the store.
    pub(super) fn push(&mut self, ticket: EffectTicket, span: Option<Started>) {
        self.under_way.extend(span.map(|span| (ticket, span)));
    }

    /// Ends the spans of all writes up to `through`, which are durable.
    pub(super) fn durable(&mut self, through: EffectTicket, device: DeviceId, pg: PgId) {
        while let Some((_, span)) = self.under_way.pop_front_if(|(ticket, _)| *ticket <= through) {
            end_journal(span, None, device, pg);
        }
    }

    /// Ends all spans as failed.
    pub(super) fn fail(&mut self, device: DeviceId, pg: PgId) {
        for (_, span) in self.under_way.drain(..) {
            end_journal(span, Some("the replica cannot apply the write".to_owned()), device, pg);
        }
    }
}

fn end_journal(span: Started, failure: Option<String>, device: DeviceId, pg: PgId) {
    span.end(failure, || {
        ("sds journal", vec![("pflex.device.id", device.to_string()), ("pflex.group.id", pg.to_string())])
    });
}
