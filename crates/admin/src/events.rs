//! Reads the audit trail page by page.

use pflex_proto::pb::{ListEventsReply, ListEventsRequest};

use crate::{Admin, MdmError, mdm_read};

impl Admin {
    /// Lists the newest `request.limit` events that match, however many replies that takes.
    ///
    /// # Errors
    /// If a call fails.
    pub async fn events(&self, mut request: ListEventsRequest) -> Result<ListEventsReply, MdmError> {
        let mut all = mdm_read!(self, Insight.events(request.clone()))?;
        let wanted = request.limit as usize;
        while let Some(oldest) =
            all.events.first().map(|event| event.revision).filter(|_| all.more && all.events.len() < wanted)
        {
            request.before_revision = oldest;
            request.limit = (wanted - all.events.len()) as u32;
            let page = mdm_read!(self, Insight.events(request.clone()))?;
            all.more = page.more && !page.events.is_empty();
            all.events.splice(..0, page.events);
        }
        Ok(all)
    }
}
