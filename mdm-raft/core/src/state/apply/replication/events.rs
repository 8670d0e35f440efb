//! Audit events of peers and replications. Routine transfers have none.

use pflex_base::display::format_ms;

use crate::{
    command::proto::{self, replication_command::Action},
    state::{
        apply::audit::AuditEvent,
        feature,
        model::{Replication, Severity},
    },
};

impl feature::Replications {
    pub(in crate::state::apply) fn replication_event(&self, command: &proto::ReplicationCommand) -> Option<AuditEvent> {
        let peer = |kind, name: &str, what: &str| Some(AuditEvent::new(kind, format!("peer {name}"), what));
        match command.action.as_ref()? {
            Action::SetPeer(set) => match &set.pairing {
                Some(pairing) if pairing.fingerprint.is_empty() => {
                    peer("peer.invite", &set.name, "invited with a new token")
                }
                Some(_) => peer("peer.add", &set.name, "added with a token"),
                None => peer("peer.change", &set.name, "has new workers or a new pool"),
            },
            Action::RemovePeer(name) => peer("peer.remove", name, "removed"),
            Action::ConfirmPeer(_) => {
                let (_, before, now) = self.peers.clusters().changes().next()?;
                peer("peer.pair", &now?.name, if before?.is_paired { "has new addresses" } else { "paired" })
            }
            Action::CloneStandby(clone) => {
                let what = format!("cloned for a test, with the suffix {}", clone.suffix);
                Some(AuditEvent::new("replication.test", format!("replication {}", clone.name), what))
            }
            Action::Create(_)
            | Action::Change(_)
            | Action::Delete(_)
            | Action::Switchover(_)
            | Action::Failover(_)
            | Action::Demote(_)
            | Action::AssignWorker(_)
            | Action::Step(_) => {
                let (_, before, now) = self.replications.changes().next()?;
                let (kind, severity, what) = self.describe_change(before, now)?;
                Some(
                    AuditEvent::new(kind, format!("replication {}", now.or(before)?.name), what)
                        .with_severity(severity),
                )
            }
        }
    }

    fn describe_change(
        &self,
        before: Option<&Replication>,
        now: Option<&Replication>,
    ) -> Option<(&'static str, Severity, String)> {
        let info = |kind, what: &str| Some((kind, Severity::Info, what.to_owned()));
        let warning = |kind, what: &str| Some((kind, Severity::Warning, what.to_owned()));
        let Some(now) = now else { return info("replication.delete", "deleted; its volumes stay") };
        let peer = self.peers.clusters().get(now.peer_id).map_or("", |peer| peer.name.as_str());
        let role = if now.is_standby { "standby" } else { "primary" };
        let Some(before) = before else {
            return info("replication.create", &format!("created as the {role}, with peer {peer}"));
        };
        let members =
            |it: &Replication| it.members.iter().map(|member| (member.id, member.volume_id)).collect::<Vec<_>>();
        let settings = |it: &Replication| (it.rpo_ms, it.bandwidth_limit, it.paused, members(it));
        match (before.is_standby, now.is_standby) {
            (true, false) if now.failed_over => warning("replication.failover", "promoted to primary by a failover"),
            (true, false) => info("replication.switchover", &format!("took over the primary role from peer {peer}")),
            (false, true) if now.switching_over => {
                info("replication.switchover", "sent its last changes and became the standby")
            }
            (false, true) => {
                warning("replication.demote", "demoted to standby; safety snapshots keep its previous content")
            }
            _ if now.split_brain && !before.split_brain => Some((
                "replication.split-brain",
                Severity::Critical,
                format!("this cluster and peer {peer} are both primaries"),
            )),
            _ if before.split_brain && !now.split_brain => {
                info("replication.split-brain", &format!("peer {peer} is the standby again"))
            }
            (false, false) if now.switching_over != before.switching_over => info(
                "replication.switchover",
                if now.switching_over { "switchover started" } else { "switchover cancelled" },
            ),
            _ if before.confirmed.is_none() && now.confirmed.is_some() => {
                info("replication.sync", "the standby has a complete recovery point")
            }
            _ if settings(before) != settings(now) => {
                let paused = if now.paused { "paused" } else { "running" };
                let rpo = format_ms(now.rpo_ms);
                info(
                    "replication.change",
                    &format!("{paused} with an objective of {rpo}; volumes: {}", now.members.len()),
                )
            }
            _ => None,
        }
    }
}
