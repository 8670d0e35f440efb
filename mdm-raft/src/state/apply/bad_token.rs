//! IO tokens that SDSs rejected. They are counted per source in a bounded table, with at most one audit event per
//! source and minute of log time. Later rejections in that minute update the table at once and appear in the source's
//! next event.

use std::net::{IpAddr, Ipv6Addr};

use pflex_proto::ids::{LogTime, SdcId, SdsId};

use super::{Context, Effect, Refusal, audit::Deed, done, validate};
use crate::{
    command::{ErrorCode, proto},
    state::{
        State,
        limits::{BAD_SOURCE_RETENTION_MS, BAD_SOURCE_TOLD_EVERY_MS, MAX_BAD_SOURCES, MAX_BATCH},
        model::{BadSource, BadTokens, Flaws, Severity},
    },
};

const KIND: &str = "token.refused";

impl State {
    /// Adds the rejection counts that an SDS reported.
    pub(super) fn note_bad_tokens(&mut self, context: Context, note: &proto::NoteBadTokens) -> Effect {
        let by = SdsId(note.sds_id);
        let object = format!("sds {by}");
        if !self.sds.contains(by) {
            return Err(Refusal::new(ErrorCode::NotFound, object, "no server has this id"));
        }
        if note.sources.len() > MAX_BATCH {
            return Err(validate::limit(object, MAX_BATCH, "sources of refused tokens in one report"));
        }
        let named = note.sources.iter().map(|more| Ok((source(&object, more)?, flaws(more))));
        let named: Vec<(BadSource, Flaws)> = named.collect::<Result<_, Refusal>>()?;
        let mut sources: Vec<_> =
            named.into_iter().map(|(source, more)| self.add_bad(context, by, source, more)).collect();
        sources.sort_unstable();
        sources.dedup();
        for source in sources {
            self.bad_tokens.update(source, |row| {
                let due = |told: LogTime| context.log_time.get() >= told.get() + BAD_SOURCE_TOLD_EVERY_MS;
                if row.told_at.is_none_or(due) {
                    (row.told, row.told_at) = (row.refused, Some(context.log_time));
                }
            });
        }
        done(0_u64)
    }

    /// Builds one audit event for all sources that are due. Returns `None` if all had an event within the last minute.
    pub(super) fn note_bad_tokens_deed(&self, note: &proto::NoteBadTokens) -> Option<Deed> {
        let by = self.sds_label(SdsId(note.sds_id));
        let deed = |row: &BadTokens, new: Flaws| {
            let what = match row.source {
                BadSource::OTHERS => format!("from sources that are not tracked individually, {}", words(new)),
                BadSource { address, .. } => format!("from {address}, {}", words(new)),
            };
            // Expired tokens are normal for a client that was disconnected, so they do not indicate an attack.
            let severity = if new.accuse() { Severity::Warning } else { Severity::Info };
            Deed::new(KIND, self.bad_source_label(row.source), what).severe(severity)
        };
        let mut deeds: Vec<Deed> = self
            .bad_tokens
            .changes()
            .filter_map(|(_, before, now)| {
                let (now, told_at) = (now?, before.and_then(|before| before.told_at));
                let new = now.told.since(before.map_or(Flaws::default(), |before| before.told));
                (now.told_at != told_at).then(|| deed(now, new))
            })
            .collect();
        let deed = if deeds.len() > 1 { Deed::of_several(KIND, deeds) } else { deeds.pop()? };
        Some(deed.by(by))
    }

    fn bad_source_label(&self, source: BadSource) -> String {
        match self.sdc(source.sdc) {
            _ if source == BadSource::OTHERS => "clients".to_owned(),
            Some(sdc) => format!("sdc {}", sdc.name),
            None => format!("sdc #{}", source.sdc),
        }
    }

    /// Adds the counts and returns the source they were recorded under: `BadSource::OTHERS` if the table is full.
    fn add_bad(&mut self, context: Context, by: SdsId, source: BadSource, more: Flaws) -> BadSource {
        let now = context.log_time;
        if !self.bad_tokens.contains(source) && self.bad_tokens.len() >= MAX_BAD_SOURCES {
            self.forget_bad_sources(now);
        }
        let full = self.bad_tokens.len() >= MAX_BAD_SOURCES;
        let source = if full && !self.bad_tokens.contains(source) { BadSource::OTHERS } else { source };
        if !self.bad_tokens.contains(source) {
            let (refused, told) = (Flaws::default(), Flaws::default());
            self.bad_tokens.put(BadTokens { source, refused, told, told_at: None, first: now, last: now, by });
        }
        self.bad_tokens.update(source, |row| {
            row.refused = row.refused.plus(more);
            (row.last, row.by) = (now, by);
        });
        source
    }

    /// Removes sources past their retention time. Younger entries stay, so forged client ids cannot evict them.
    fn forget_bad_sources(&mut self, now: LogTime) {
        let old = |row: &&BadTokens| row.last.get() + BAD_SOURCE_RETENTION_MS < now.get();
        let old: Vec<BadSource> = self.bad_tokens.values().filter(old).map(|row| row.source).collect();
        for source in old {
            self.bad_tokens.remove(source);
        }
    }
}

fn source(object: &str, more: &proto::BadTokens) -> Result<BadSource, Refusal> {
    match <[u8; 16]>::try_from(more.address.as_slice()) {
        Ok(bytes) => {
            let address = IpAddr::V6(Ipv6Addr::from(bytes)).to_canonical();
            Ok(BadSource { sdc: SdcId(more.sdc_id), address })
        }
        Err(_) if more.address.is_empty() => Ok(BadSource::OTHERS),
        Err(_) => Err(Refusal::new(ErrorCode::Invalid, object, "a source address must be 16 bytes long")),
    }
}

fn flaws(more: &proto::BadTokens) -> Flaws {
    let proto::BadTokens { forged, expired, revoked, replayed, foreign, unknown_key, .. } = *more;
    Flaws { forged, expired, revoked, replayed, foreign, unknown_key }
}

fn words(flaws: Flaws) -> String {
    let said = flaws.by_name().into_iter().filter(|(_, count)| *count > 0);
    let said: Vec<String> = said.map(|(name, count)| format!("{count} {name}")).collect();
    format!("IO tokens were rejected: {}", said.join(", "))
}
