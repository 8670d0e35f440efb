//! `pflex volume unmap --unused`: removes all mappings of a volume, unless one is in use.

use std::time::Duration;

use futures::future::try_join_all;
use pflex_admin::usage::{ClientUsage, PROBE_TIMEOUT};

use super::{CommandEnv, find, print};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::snapshot,
    connection::session::{Freshness, Session},
};

#[derive(clap::Args, Clone, Copy, Debug)]
pub(in crate::cli) struct Args {
    /// Unmap it from all clients, unless one has it attached or open, is an NVMe host, or does not answer.
    #[arg(long, conflicts_with = "sdc")]
    unused: bool,
    /// With --unused: also unmap it from clients that do not answer. If they use it, their IO fails.
    #[arg(long, conflicts_with = "sdc")]
    include_silent: bool,
    /// With --unused: also unmap the volume's snapshots. Nothing is unmapped if one of them is in use.
    #[arg(long, conflicts_with = "sdc")]
    with_snapshots: bool,
}

pub(super) async fn run(
    env: &CommandEnv,
    session: &Session,
    name: &str,
    args: Args,
    wait: bool,
) -> Result<(), Failure> {
    let what = format!("unmap volume {name}");
    let volume = find(session, Freshness::Linearizable, "unmap", name).await?;
    let mut all = if args.with_snapshots { snapshot::descendants(session, &volume).await? } else { Vec::new() };
    all.push(volume);
    all.retain(|it| !it.mappings.is_empty() || !it.revocations.is_empty());

    let admin = session.leader().await?;
    let probes = all.iter().map(|it| admin.usage(it.id, &it.mappings, PROBE_TIMEOUT));
    for (volume, usage) in all.iter().zip(try_join_all(probes).await.map_err(session.unchanged(&what))?) {
        if let Some((why, remedy)) = usage.iter().find_map(|it| obstacle(&volume.name, it, args.include_silent)) {
            return Err(Failure::new(Exit::Conflict, format!("{what}: {why}")).remedy(remedy));
        }
    }
    for volume in &all {
        let clients: Vec<_> = volume.mappings.iter().map(|mapping| mapping.sdc_id).collect();
        admin.begin_fence(volume.id, &clients).await.map_err(session.failed(&what))?;
    }
    let limit = if wait { Duration::MAX } else { session.timeout() };
    let Ok(fenced) = tokio::time::timeout(limit, try_join_all(all.iter().map(|it| admin.fence(it.id)))).await else {
        let why = format!("{what}: it is unmapped, but after {} a server may still accept IO", format_duration(limit));
        return Err(Failure::new(Exit::TimedOut, why).remedy("run the command again with --wait"));
    };
    fenced.map_err(session.failed(&what))?;
    print(env, session, &find(session, Freshness::Linearizable, "show", name).await?).await
}

/// Returns the cause and the remedy if the client's mapping must stay. Pure.
fn obstacle(volume: &str, usage: &ClientUsage, include_silent: bool) -> Option<(String, String)> {
    let client = &usage.client;
    let Some(answer) = &usage.answer else {
        let why = format!("{volume} is mapped to client {client}, which does not answer and may have it attached");
        return (!include_silent).then(|| (why, "give --include-silent to revoke its access".to_owned()));
    };
    if answer.is_nvme_host {
        // A host without a path may still have it mounted.
        let remedy = format!("run `pflex volume unmap {volume} {client}`");
        return Some((format!("{volume} is mapped to NVMe host {client}"), remedy));
    }
    if let Some(attachment) = usage.live_attachment() {
        let remedy = format!("run `pflex volume detach {volume}` on that host");
        return Some((format!("client {client} has {volume} attached at {}", attachment.path), remedy));
    }
    let why = format!("client {client} has {volume} open for an application");
    (answer.connections > 0).then(|| (why, "stop that application".to_owned()))
}

#[cfg(test)]
mod tests {
    use pflex_admin::usage::Usage;
    use pflex_proto::pb::{Attachment, AttachmentState};

    use super::*;

    /// Whether the mapping stays without and with `--include-silent`.
    fn stays(answer: Option<Usage>) -> [bool; 2] {
        let usage = ClientUsage { client: "sdc2".into(), may_write: false, answer };
        [false, true].map(|include_silent| obstacle("db", &usage, include_silent).is_some())
    }

    fn attached(state: AttachmentState) -> Option<Usage> {
        Some(Usage {
            attachment: Some(Attachment { state: state.into(), ..Attachment::default() }),
            ..Usage::default()
        })
    }

    #[test]
    fn only_silence_can_be_overridden() {
        assert_eq!(stays(None), [true, false]);
        assert_eq!(stays(attached(AttachmentState::Paused)), [true, true]);
        assert_eq!(stays(Some(Usage { connections: 1, ..Usage::default() })), [true, true]);
        assert_eq!(stays(Some(Usage { is_nvme_host: true, ..Usage::default() })), [true, true]);
        assert_eq!(stays(attached(AttachmentState::Failed)), [false, false]);
        assert_eq!(stays(Some(Usage::default())), [false, false]);
    }
}
