//! `pflex host policy`: lets the PowerFlex API create hosts without secrets, as OpenStack needs.

use pflex_admin::{Admin, mdm_read};
use pflex_mdm_core::state::listed;
use pflex_proto::{
    network::Network,
    pb::{GetHostPolicyRequest, HostPolicy, SetHostPolicyRequest},
};

use super::texts;
use crate::{
    base::error::Failure,
    cli::env::CommandEnv,
    connection::session::{Freshness, Session},
    output::{Document, Record},
};

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    /// Turn it on for these networks, which replace the previous ones. Anyone there who knows the NQN of such a host
    /// can use its volumes.
    #[arg(long = "network", value_name = "CIDR", value_delimiter = ',')]
    networks: Vec<Network>,
    /// Turn it off. Existing hosts stay as they are.
    #[arg(long, conflicts_with = "networks")]
    off: bool,
}

pub(super) async fn run(args: Args, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    if args.networks.is_empty() && !args.off {
        let request = GetHostPolicyRequest { stale: false };
        let policy = mdm_read!(session, "show the host policy", Freshness::Linearizable, Hosts.get_policy(request))?;
        return env.print(&Document::One(record(policy)));
    }
    let request = SetHostPolicyRequest { request: None, networks: texts(&args.networks) };
    let policy = session.change("change the host policy", Admin::set_host_policy, request).await?;
    if !policy.differing_hosts.is_empty() {
        eprintln!(
            "warning: these hosts keep their own networks, and still need no secret: {}; change each with `pflex host \
             set NAME --network CIDR`",
            listed(&policy.differing_hosts)
        );
    }
    env.print(&Document::One(record(policy)))
}

fn record(policy: HostPolicy) -> Record {
    let state = if policy.networks.is_empty() { "off" } else { "on" };
    Record::new(state).column("state", "STATE", state).column("networks", "NETWORKS", policy.networks).column(
        "differing_hosts",
        "HOSTS WITH OTHER NETWORKS",
        policy.differing_hosts,
    )
}
