//! The PowerFlex version that the API reports. OpenStack needs 4.0 for NVMe, so the host policy raises it. Each request
//! asks the MDMs, so that all consoles agree at once.

use std::time::Duration;

use pflex_admin::mdm_read;
use pflex_common::mdm::{CallTimeouts, MdmError};
use pflex_proto::pb::GetHostPolicyRequest;

use super::{Result, context::RequestContext};

const DEFAULT: &str = "3.6";
const WITH_HOST_POLICY: &str = "4.5";
/// The version needs no quorum: after this long without a leader, any MDM is asked.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

impl RequestContext {
    pub(super) async fn version(&self) -> Result<&str> {
        if let Some(configured) = &self.app.gateway.version {
            return Ok(configured);
        }
        let leader = self.caller.clone().with_timeouts(CallTimeouts::within(LEADER_TIMEOUT));
        let policy = match mdm_read!(leader, Hosts.get_policy(GetHostPolicyRequest { stale: false })) {
            Err(MdmError::NoLeader { .. } | MdmError::Unknown { .. }) => {
                mdm_read!(self.caller.stale(), Hosts.get_policy(GetHostPolicyRequest { stale: true }))
            }
            answer => answer,
        };
        Ok(if policy?.networks.is_empty() { DEFAULT } else { WITH_HOST_POLICY })
    }

    /// Returns the version in the form of objects' fields, like `R3_6.0.0`.
    pub(super) async fn release(&self) -> Result<String> {
        Ok(format!("R{}.0.0", self.version().await?.replace('.', "_")))
    }

    pub(super) async fn has_host_policy(&self) -> Result<bool> {
        Ok(!mdm_read!(self.caller, Hosts.get_policy(GetHostPolicyRequest { stale: false }))?.networks.is_empty())
    }
}
