//! Reads the audit trail page by page.

use pflex_proto::pb::{ListEventsReply, ListEventsRequest};

use crate::{Admin, MdmError, mdm_read};

impl Admin {
    /// Lists the newest `request.limit` events that match, however many replies that takes.
    ///
    /// # Errors
    /// If a call fails.
    pub async fn events(&self, mut request: ListEventsRequest) -> Result<ListEventsReply, MdmError> {
        let (mut all, before) = (mdm_read!(self, Insight.events(request.clone()))?, request.before_revision);
        let wanted = request.limit as usize;
        while let Some(oldest) =
            all.events.first().map(|event| event.revision).filter(|_| all.more && all.events.len() < wanted)
        {
            (request.before_revision, request.limit) = (oldest, (wanted - all.events.len()) as u32);
            let page = mdm_read!(self, Insight.events(request.clone()))?;
            // Expires after 0.6: an MDM of 0.5.0 sends the newest events again, so `more` stays true.
            if page.events.last().is_some_and(|event| event.revision >= oldest) {
                break;
            }
            all.more = page.more && !page.events.is_empty();
            all.events.splice(..0, page.events);
        }
        // Expires after 0.6: an MDM of 0.5.0 also ignores these two bounds.
        all.events.retain(|it| {
            (before == 0 || it.revision < before) && (request.until_ms == 0 || it.at_ms < request.until_ms)
        });
        Ok(all)
    }
}
