//! The name of a host's server and client: the one that they had before a reinstallation, or else a free one.

use pflex_proto::{ids::ClusterId, pb::CheckJoinReply};

use super::Host;
use crate::{
    base::{
        error::{Exit, Failure},
        role::Role,
    },
    daemon::{DiskCatalog, JoinTarget},
    setup::preflight,
};

/// The most hosts with one host name, which get the suffixes `-2`, `-3` and so on.
const MAX_NAMESAKES: u32 = 32;

impl Host {
    /// The name given, else that of the server or client that is already set up.
    fn chosen_name(&self) -> Result<Option<String>, Failure> {
        let named = self.configured.iter().find(|role| matches!(role, Role::Sds | Role::Sdc));
        let configured = named.map(|role| self.installation.settings(*role)).transpose()?;
        Ok(self.args.name.clone().or_else(|| configured?.name()))
    }

    pub(super) fn name(&self) -> Result<String, Failure> {
        Ok(self.chosen_name()?.unwrap_or_else(host_name))
    }

    /// The name that the disks remember, unless another is chosen.
    pub(super) fn former_name(&self) -> Result<Option<String>, Failure> {
        Ok(if self.chosen_name()?.is_none() {
            DiskCatalog::newest(&self.args.device).map(|it| it.server)
        } else {
            None
        })
    }

    /// Has the leader check each daemon. Returns the name that this host gets, and the leader's replies.
    pub(super) fn ask_leader(
        &self,
        target: &JoinTarget,
        address: &str,
        roles: &[Role],
    ) -> Result<(String, Vec<CheckJoinReply>), Failure> {
        let base = self.name()?;
        let attempts = if self.chosen_name()?.is_some() { 1 } else { MAX_NAMESAKES };
        let numbered = (1..=attempts).map(|number| if number == 1 { base.clone() } else { format!("{base}-{number}") });
        let has_server = self.configured.contains(&Role::Sds);
        let catalog = if has_server { None } else { DiskCatalog::newest(&self.args.device) };
        let key = preflight::interrupted_key(&self.installation, Role::Sds)?;
        let former = catalog.as_ref().map(|catalog| catalog.offer(target, &key)).transpose()?.flatten();
        let former = former.filter(|_| attempts > 1).map(|name| (name, true));
        for (name, must_take_over) in former.into_iter().chain(numbered.map(|name| (name, false))) {
            let ask = |role: &Role| preflight::ask_leader(&self.installation, target, (*role, address, &name));
            let replies = roles.iter().map(ask).collect::<Result<Vec<_>, _>>()?;
            if let Some(cluster) = replies.iter().find_map(|reply| ClusterId::from_slice(&reply.cluster_id).ok()) {
                preflight::check_cluster(&self.known_and_new_devices()?.1, Some(cluster))?;
            }
            // Hosts that share a host name would get one another's volumes.
            if replies.iter().any(|reply| reply.holder_has_no_address) && !must_take_over && attempts > 1 {
                return Err(Failure::new(Exit::Conflict, format!("the restored cluster awaits a host named {name}"))
                    .remedy("give this host's former name, or a new one, with --name"));
            }
            // A later catalog would bring the former holder of the name back under another one, with its mappings.
            if replies.iter().any(|reply| reply.name_may_return) && !has_server && catalog.is_none() {
                let why = format!("the restored cluster does not know {name}, and still waits for servers");
                return Err(Failure::new(Exit::Conflict, why)
                    .remedy("join the hosts whose disks hold data first, or run `pflex cluster end-recovery`"));
            }
            let takes_over = replies.iter().any(|reply| reply.takes_over);
            if !replies.iter().any(|reply| reply.name_taken) && (takes_over || !must_take_over) {
                return Ok((name, replies));
            }
        }
        Err(Failure::new(Exit::Conflict, format!("the cluster already has a server or client named {base}"))
            .remedy("give another --name"))
    }

    /// Returns the name for the client, which keeps the host's name when its server is renamed. Only its address tells
    /// it from the client of a namesake.
    pub(super) fn client_name(&self, target: &JoinTarget, address: &str, server: String) -> Result<String, Failure> {
        let own = host_name();
        if self.args.name.is_some() || own == server {
            return Ok(server);
        }
        let reply = preflight::ask_leader(&self.installation, target, (Role::Sdc, address, &own))?;
        Ok(if reply.takes_over && !reply.holder_has_no_address { own } else { server })
    }
}

fn host_name() -> String {
    name_from(&std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default())
}

/// Derives the name of a server and a client from the first label of a host name.
fn name_from(host_name: &str) -> String {
    let label = host_name.trim().split('.').next().unwrap_or_default();
    // The cut leaves room for a suffix.
    let name: String = label.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').take(48).collect();
    if name.starts_with(|c: char| c.is_ascii_alphanumeric()) { name } else { format!("host{name}") }
}
