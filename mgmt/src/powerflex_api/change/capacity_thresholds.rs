//! PowerFlex's capacity alert thresholds: a pool's own, and the System's, which are two settings of the cluster.

use pflex_proto::pb::{self};

use crate::powerflex_api::{
    Result,
    context::RequestContext,
    object_id::Id,
    params::{Params, missing},
};

/// Each threshold's request parameter and cluster setting.
const THRESHOLDS: [(&str, &str); 2] = [
    ("capacityAlertHighThresholdPercent", "pool.filling_percent"),
    ("capacityAlertCriticalThresholdPercent", "pool.nearly_full_percent"),
];

impl RequestContext {
    pub(super) async fn set_pool_thresholds(&self, id: Id, params: &Params) -> Result<()> {
        let filling_percent = params.get(THRESHOLDS[0].0)?;
        let nearly_full_percent = params.get(THRESHOLDS[1].0)?;
        if filling_percent.or(nearly_full_percent).is_none() {
            return Err(missing(THRESHOLDS[0].0));
        }
        let request =
            pb::SetPoolThresholdsRequest { request: None, pool: id.reference(), filling_percent, nearly_full_percent };
        self.caller.set_pool_thresholds(request).await?;
        Ok(())
    }

    pub(super) async fn set_cluster_thresholds(&self, params: &Params) -> Result<()> {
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
        self.caller.change_settings(pb::ChangeSettingsRequest { request: None, changes }).await?;
        Ok(())
    }
}
