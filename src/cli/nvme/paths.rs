//! Which NVMe hosts a command would disturb.

use pflex_admin::mdm_read;
use pflex_proto::pb::{NvmeGateway, NvmeHost};

use crate::{
    base::error::Failure,
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
};

const FRESH: Freshness = Freshness::Linearizable;

/// Returns the hosts that have a path.
pub(in crate::cli) async fn connected_hosts(session: &Session) -> Result<Vec<NvmeHost>, Failure> {
    let mut hosts = mdm_read!(session, "list hosts", FRESH, Hosts.list(list_all(FRESH)))?.hosts;
    hosts.retain(|host| !host.connected_gateways.is_empty());
    Ok(hosts)
}

pub(in crate::cli) async fn gateways(session: &Session, fresh: Freshness) -> Result<Vec<NvmeGateway>, Failure> {
    Ok(mdm_read!(session, "list gateways", fresh, Hosts.list_gateways(list_all(fresh)))?.gateways)
}

/// Warns about the hosts that lose a path when `client`, a name or `id:N`, stops being a gateway.
pub(in crate::cli) async fn warn_about_hosts_of(session: &Session, client: &str) -> Result<(), Failure> {
    for warning in session.run("list gateways", async |admin| admin.lost_paths(client).await).await? {
        eprintln!("warning: {warning}");
    }
    Ok(())
}
