//! IO tokens that SDSs rejected. They are counted per source in a bounded table, with at most one audit event per
//! source and minute of log time. Later rejections in that minute update the table at once and appear in the source's
//! next event.

use std::net::{IpAddr, Ipv6Addr};

use pflex_proto::ids::{LogTime, SdcId, SdsId};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature,
        limits::{MAX_BATCH, MAX_REJECTION_SOURCES, REJECTION_EVENT_INTERVAL_MS, REJECTION_SOURCE_RETENTION_MS},
        model::{RejectedTokens, RejectionCounts, RejectionSource, Severity},
    },
};

const KIND: &str = "token.refused";

impl feature::Auth {
    /// Adds an SDS's counts of the IO tokens that it rejected.
    pub(in crate::state::apply) fn record_rejected_tokens(
        &mut self,
        context: Context,
        note: &proto::NoteBadTokens,
    ) -> Effect {
        let by = SdsId(note.sds_id);
        let object = format!("sds {by}");
        if !self.sds.contains(by) {
            return Err(CommandRejection::new(ErrorCode::NotFound, object, "no server has this id"));
        }
        if note.sources.len() > MAX_BATCH {
            return Err(validate::limit(object, MAX_BATCH, "sources of rejected IO tokens in one report"));
        }
        let named = note.sources.iter().map(|more| Ok((source(&object, more)?, rejection_counts(more))));
        let named: Vec<(RejectionSource, RejectionCounts)> = named.collect::<Result<_, CommandRejection>>()?;
        let mut sources: Vec<_> =
            named.into_iter().map(|(source, more)| self.add_rejections(context, by, source, more)).collect();
        sources.sort_unstable();
        sources.dedup();
        for source in sources {
            self.update::<RejectedTokens>(source, |row| {
                let due =
                    |last_event: LogTime| context.log_time.get() >= last_event.get() + REJECTION_EVENT_INTERVAL_MS;
                if row.reported_at.is_none_or(due) {
                    row.reported = row.refused;
                    row.reported_at = Some(context.log_time);
                }
            });
        }
        done(0_u64)
    }

    /// Builds one audit event for all senders of rejected IO tokens that are due one. Returns `None` if all had an
    /// event within the last minute.
    pub(in crate::state::apply) fn rejected_tokens_event(&self, note: &proto::NoteBadTokens) -> Option<AuditEvent> {
        let by = self.audit().sds_label(SdsId(note.sds_id));
        let audit_event = |row: &RejectedTokens, new: RejectionCounts| {
            let what = match row.source {
                RejectionSource::OTHERS => {
                    format!("from sources that are not tracked individually, {}", describe_rejections(new))
                }
                RejectionSource { address, .. } => format!("from {address}, {}", describe_rejections(new)),
            };
            // Expired IO tokens are normal for a client that was disconnected, so they do not indicate an attack.
            let severity = if new.is_suspicious() { Severity::Warning } else { Severity::Info };
            AuditEvent::new(KIND, self.rejection_source_label(row.source), what).with_severity(severity)
        };
        let mut audit_events: Vec<AuditEvent> = self
            .bad_tokens
            .changes()
            .filter_map(|(_, before, now)| {
                let now = now?;
                let reported_at = before.and_then(|before| before.reported_at);
                let new = now.reported.since(before.map_or(RejectionCounts::default(), |before| before.reported));
                (now.reported_at != reported_at).then(|| audit_event(now, new))
            })
            .collect();
        let audit_event =
            if audit_events.len() > 1 { AuditEvent::merged(KIND, audit_events) } else { audit_events.pop()? };
        Some(audit_event.by(by))
    }

    fn rejection_source_label(&self, source: RejectionSource) -> String {
        match self.sdc(source.sdc) {
            _ if source == RejectionSource::OTHERS => "clients".to_owned(),
            Some(sdc) => format!("sdc {}", sdc.name),
            None => format!("sdc #{}", source.sdc),
        }
    }

    /// Adds counts of rejected IO tokens and returns the source they were recorded under: `RejectionSource::OTHERS` if
    /// the table is full.
    fn add_rejections(
        &mut self,
        context: Context,
        by: SdsId,
        source: RejectionSource,
        more: RejectionCounts,
    ) -> RejectionSource {
        let now = context.log_time;
        if !self.bad_tokens.contains(source) && self.bad_tokens.len() >= MAX_REJECTION_SOURCES {
            self.expire_rejection_sources(now);
        }
        let full = self.bad_tokens.len() >= MAX_REJECTION_SOURCES;
        let source = if full && !self.bad_tokens.contains(source) { RejectionSource::OTHERS } else { source };
        if !self.bad_tokens.contains(source) {
            let refused = RejectionCounts::default();
            let reported = RejectionCounts::default();
            self.put(RejectedTokens { source, refused, reported, reported_at: None, first: now, last: now, by });
        }
        self.update::<RejectedTokens>(source, |row| {
            row.refused = row.refused.plus(more);
            row.last = now;
            row.by = by;
        });
        source
    }

    /// Removes senders of rejected IO tokens past their retention time. Younger entries stay, so forged client ids
    /// cannot evict them.
    fn expire_rejection_sources(&mut self, now: LogTime) {
        let old = |row: &&RejectedTokens| row.last.get() + REJECTION_SOURCE_RETENTION_MS < now.get();
        let old: Vec<RejectionSource> = self.bad_tokens.values().filter(old).map(|row| row.source).collect();
        for source in old {
            self.remove::<RejectedTokens>(source);
        }
    }
}

fn source(object: &str, more: &proto::BadTokens) -> Result<RejectionSource, CommandRejection> {
    match <[u8; 16]>::try_from(more.address.as_slice()) {
        Ok(bytes) => {
            let address = IpAddr::V6(Ipv6Addr::from(bytes)).to_canonical();
            Ok(RejectionSource { sdc: SdcId(more.sdc_id), address })
        }
        Err(_) if more.address.is_empty() => Ok(RejectionSource::OTHERS),
        Err(_) => Err(CommandRejection::new(
            ErrorCode::Invalid,
            object,
            "the source address of a rejected IO token must be 16 bytes long",
        )),
    }
}

fn rejection_counts(more: &proto::BadTokens) -> RejectionCounts {
    let proto::BadTokens { forged, expired, revoked, replayed, foreign, unknown_key, .. } = *more;
    RejectionCounts { forged, expired, revoked, replayed, foreign, unknown_key }
}

fn describe_rejections(rejections: RejectionCounts) -> String {
    let phrases = rejections.by_name().into_iter().filter(|(_, count)| *count > 0);
    let phrases: Vec<String> = phrases.map(|(name, count)| format!("{count} {name}")).collect();
    format!("IO tokens were rejected: {}", phrases.join(", "))
}
