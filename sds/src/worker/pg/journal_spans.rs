//! Tracing spans for the time that writes wait for the journal.

use std::collections::VecDeque;

use pflex_common::telemetry::trace::{self, ActiveSpan, Context, Kind};
use pflex_proto::{
    frame::TraceBytes,
    ids::{DeviceId, PgId},
};

use crate::replication::EffectTicket;

/// The spans of one PG's writes that are not yet durable in the journal.
#[derive(Debug, Default)]
pub(crate) struct JournalSpans {
    in_flight: VecDeque<(EffectTicket, ActiveSpan)>,
}

impl JournalSpans {
    /// Starts the span of a traced write that is about to be submitted to the store.
    pub(crate) fn begin(trace: Option<TraceBytes>) -> Option<ActiveSpan> {
        let request = trace.filter(|_| trace::is_enabled()).and_then(|trace| Context::from_bytes(&trace))?;
        Some(ActiveSpan::child_of(request, Kind::Internal))
    }

    /// Keeps the tracing span of a write submitted to the store, until the write is durable.
    pub(crate) fn push(&mut self, ticket: EffectTicket, span: Option<ActiveSpan>) {
        self.in_flight.extend(span.map(|span| (ticket, span)));
    }

    /// Ends the tracing spans of the writes up to `through`, which the journal has made durable.
    pub(crate) fn durable(&mut self, through: EffectTicket, device: DeviceId, pg: PgId) {
        while let Some((_, span)) = self.in_flight.pop_front_if(|(ticket, _)| *ticket <= through) {
            end_journal(span, None, device, pg);
        }
    }

    /// Ends the tracing spans of all writes that are not durable yet, as failed.
    pub(crate) fn fail(&mut self, device: DeviceId, pg: PgId) {
        for (_, span) in self.in_flight.drain(..) {
            end_journal(span, Some("the replica cannot apply the write".to_owned()), device, pg);
        }
    }
}

fn end_journal(span: ActiveSpan, failure: Option<String>, device: DeviceId, pg: PgId) {
    span.end(failure, || {
        ("sds journal", vec![("pflex.device.id", device.to_string()), ("pflex.group.id", pg.to_string())])
    });
}
