//! A host's place in its cluster. The MDMs keep it, so no configuration has it.

use pflex_admin::Admin;
use pflex_mdm_core::state::remote_host;
use pflex_proto::pb::{SetNodeFaultSetRequest, SetNodeWitnessRequest};

use crate::{base::error::Failure, connection::session::Session};

/// What a run of `pflex setup` has been told. What it has not been told stays as it is.
pub(super) struct Place {
    pub(super) fault_set: Option<String>,
    /// The fault set is that of an invitation, whose join must succeed without it, as it did in 0.5.0.
    pub(super) is_invited: bool,
    pub(super) is_witness: bool,
}

impl Place {
    /// The daemons of the host at `address` must have started.
    pub(super) async fn record(&self, session: &Session, address: &str) -> Result<(), Failure> {
        // Only the first host can be on the loopback, where a node has no address.
        let node = || remote_host(&format!("{address}:0")).unwrap_or("mdm1").to_owned();
        if let Some(fault_set) = self.fault_set.clone() {
            let request = SetNodeFaultSetRequest { request: None, node: node(), fault_set };
            match session.change("set this host's fault set", Admin::set_node_fault_set, request).await {
                Err(failure) if self.is_invited => eprintln!("warning: {failure}; set it later with `pflex node set`"),
                set => _ = set?,
            }
        }
        if self.is_witness {
            let request = SetNodeWitnessRequest { request: None, node: node(), witness: true };
            session.change("make this host a witness", Admin::set_witness, request).await?;
        }
        Ok(())
    }
}
