//! PowerFlex's capacity alert thresholds, which in pflex are two settings of the whole cluster.

use pflex_proto::pb::{self, insight_client::InsightClient};

use crate::{
    cluster::mdm_write,
    powerflex_api::{
        Error, Result,
        context_and_mdm_queries::RequestContext,
        object_id::{Id, Kind},
        params::{Params, missing},
    },
};

/// Each threshold's request parameter and cluster setting.
const THRESHOLDS: [(&str, &str); 2] = [
    ("capacityAlertHighThresholdPercent", "pool.filling_percent"),
    ("capacityAlertCriticalThresholdPercent", "pool.nearly_full_percent"),
];

impl RequestContext {
    /// Sets the thresholds of the System, or of a pool if no other pool would be affected.
    pub(super) async fn set_capacity_thresholds(&self, id: Id, params: &Params) -> Result<()> {
        let mut changes = Vec::new();
        for (parameter, key) in THRESHOLDS {
            let change = |value| pb::SettingChange { key: key.to_owned(), value, to_default: false };
            changes.extend(params.get(parameter)?.map(change));
        }
        if changes.is_empty() {
            return Err(missing(THRESHOLDS[0].0));
        }
        // Changing a setting requires an admin, but an operator may ask for the current values.
        let current = self.settings().await?;
        changes.retain(|change| current.get(&change.key) != Some(&change.value));
        if changes.is_empty() {
            return Ok(());
        }
        if id.kind == Kind::StoragePool && self.pools().await?.len() > 1 {
            return Err(Error::unsupported(
                "a capacityAlertHighThreshold or capacityAlertCriticalThreshold for one of several pools; set the \
                 System's, which apply to all pools",
            ));
        }
        mdm_write!(self.caller, InsightClient.change_settings(pb::ChangeSettingsRequest { request: None, changes }))?;
        Ok(())
    }
}
