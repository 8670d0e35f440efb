//! Gives a join token to each pod that waits for one, in the Secret of its role and under the pod's name.

use std::{collections::BTreeMap, time::Duration};

use pflex_admin::{Admin, mdm_read};
use pflex_common::display::size::format_size;
use pflex_proto::{
    auth::join_token::JoinToken,
    grpc_error_status::Reason,
    ids::ClusterId,
    pb::{ComponentKind, CreateJoinTokenRequest, DeleteJoinTokenRequest, JoinTokenRow, ListJoinTokensRequest},
};

use super::{
    Options,
    error::{Error, Warnings},
    kubernetes::{Kubernetes, SecretChanges},
    objects::{Pod, Role, Secret},
    view::{ACTIVE, View, is_up},
};
use crate::names::object_name;

/// The entry that keeps a first MDM that has lost its volume from bootstrapping a second cluster.
const CLUSTER_ID: &str = "cluster-id";
/// The id of the token that a pod was given.
const TOKEN_ANNOTATION: &str = "pflex.io/join-token";
const TOKEN_LIFETIME_MS: u64 = 15 * 60_000;
/// The init container also runs, briefly, in a pod that has its state. A longer run means that the state is lost.
const REJOIN_DELAY: Duration = Duration::from_secs(15);
/// Keeps a pass short when many nodes start at once.
const MAX_NEW_TOKENS: usize = 32;

/// The changes to one role's Secret and tokens.
#[derive(Debug, Default)]
struct Plan<'a> {
    /// Pods that get a new token, each with the name that it joins under.
    issue: Vec<(&'a Pod, String)>,
    /// Pods whose entry is usable, with the token's id.
    keep: Vec<(&'a Pod, u64)>,
    remove_entries: Vec<String>,
    delete_tokens: Vec<u64>,
    warnings: Warnings,
}

/// The name of a node's client.
pub(super) fn client_name(prefix: &str, pod: &Pod) -> String {
    object_name(&format!("{prefix}{}", pod.spec.node_name))
}

/// `entries` maps each entry of the Secret to its token's id, or to `None` if it holds no token.
fn plan<'a>(
    view: &View,
    joining: &[&'a Pod],
    prefix: &str,
    entries: &BTreeMap<String, Option<u64>>,
    tokens: &[JoinTokenRow],
) -> Plan<'a> {
    let token_in = |entry: &str| tokens.iter().find(|token| entries.get(entry) == Some(&Some(token.id)));
    let mut plan = Plan::default();
    for &pod in joining {
        // The process that has used a token may repeat its request with it, but a recreated pod cannot.
        let is_usable =
            |token: &&JoinTokenRow| token.valid_ms > 0 && (token.used_by.is_empty() || holds(pod, token.id));
        if let Some(token) = token_in(pod.name()).filter(is_usable) {
            plan.keep.push((pod, token.id));
            continue;
        }
        let (name, predecessor) = identity(view, pod, prefix);
        match predecessor {
            Some(_) if pod.seen_for < REJOIN_DELAY => {}
            Some(Predecessor::Running) => plan.warnings.push(format!(
                "pod {} gets no join token while a running process has its name or address; if that is a client of \
                 another release, change client.namePrefix",
                pod.name()
            )),
            Some(Predecessor::Stopped) | None if plan.issue.len() < MAX_NEW_TOKENS => plan.issue.push((pod, name)),
            Some(Predecessor::Stopped) | None => {}
        }
    }
    let is_kept = |entry: &str| entry == CLUSTER_ID || plan.keep.iter().any(|(pod, _)| pod.name() == entry);
    plan.remove_entries = entries.keys().filter(|entry| !is_kept(entry)).cloned().collect();
    // Deleting a console's token revokes its certificate, and a valid token may be used at any moment.
    let is_spare = |token: &&JoinTokenRow| {
        token.used_by.is_empty() && (token.kind() != ComponentKind::Mgmt || token.valid_ms == 0)
    };
    let removed = plan.remove_entries.iter().filter_map(|entry| token_in(entry));
    plan.delete_tokens = removed.filter(is_spare).map(|token| token.id).collect();
    plan
}

/// The process that the cluster already knows under a joining pod's name or address.
#[derive(Clone, Copy)]
enum Predecessor {
    Running,
    Stopped,
}

/// Returns the name in a pod's token. It is empty for MDMs and consoles, which the cluster names.
fn identity(view: &View, pod: &Pod, prefix: &str) -> (String, Option<Predecessor>) {
    let named = |kind, name: String| {
        let is_running = view.component(kind, &name).map(|component| component.status == ACTIVE);
        (name, is_running)
    };
    let (name, is_running) = match pod.role() {
        Some(Role::Mdm) => (String::new(), view.member_in(pod).map(is_up)),
        Some(role @ (Role::Sds | Role::Sdc)) => named(role.kind(), pod.name().to_owned()),
        Some(Role::Client) => named(ComponentKind::Sdc, client_name(prefix, pod)),
        Some(Role::Mgmt) | None => {
            let mut hosts = view.status.components.iter().filter_map(|component| component.host.as_ref());
            (String::new(), hosts.any(|host| host.host_name == pod.name()).then_some(false))
        }
    };
    (name, is_running.map(|is_running| if is_running { Predecessor::Running } else { Predecessor::Stopped }))
}

fn holds(pod: &Pod, token: u64) -> bool {
    pod.metadata.annotations.get(TOKEN_ANNOTATION) == Some(&token.to_string())
}

fn token_ids(secret: &Secret) -> BTreeMap<String, Option<u64>> {
    let id = |entry| Some(secret.text(entry)?.split('@').next()?.parse::<JoinToken>().ok()?.secret.id());
    secret.data.keys().map(|entry| (entry.clone(), id(entry))).collect()
}

pub(super) fn secret_name(options: &Options, role: Role) -> String {
    format!("{}-join-{}", options.release, role.as_str())
}

/// Records the cluster's id in the MDMs' Secret. Fails with [`Error::Setup`] if the release has two clusters.
pub(super) async fn record_cluster_id(kubernetes: &Kubernetes, options: &Options, view: &View) -> Result<(), Error> {
    let id = ClusterId::from_slice(&view.status.cluster_id).map_err(|error| Error::Setup(error.to_string()))?;
    let id = id.to_string();
    let secret = kubernetes.secret(&secret_name(options, Role::Mdm)).await?;
    let recorded = secret.text(CLUSTER_ID);
    if let Some(evidence) = other_cluster(view, &id, recorded.as_deref()) {
        // Either cluster may be the one with the data, so the message must not advise emptying this MDM's volume.
        return Err(Error::Setup(format!(
            "this MDM belongs to cluster {id}, with {} provisioned, but {evidence}; find the cluster that has your \
             volumes with `pflex volume list` in each MDM's pod, and put its id into the entry {CLUSTER_ID} of Secret \
             {}; only then replace the other cluster's MDMs",
            format_size(view.status.provisioned_bytes),
            secret.metadata.name
        )));
    }
    if recorded.is_none() {
        kubernetes.change_secret(&secret, &[(CLUSTER_ID.into(), Some(id))].into()).await?;
    }
    Ok(())
}

/// Returns the evidence of a second cluster. A first MDM bootstraps one if it has lost its volume and the Secret is
/// empty, as after a reinstallation.
fn other_cluster(view: &View, id: &str, recorded: Option<&str>) -> Option<String> {
    if let Some(recorded) = recorded.map(str::trim) {
        return (recorded != id).then(|| format!("the release's cluster is recorded as {recorded}"));
    }
    let is_foreign = |pod: &&Pod| pod.role() == Some(Role::Mdm) && pod.has_joined() && view.member_in(pod).is_none();
    let pod = view.pods.iter().find(is_foreign).filter(|_| view.status.members.len() == 1)?;
    Some(format!("the MDM in pod {} is not a member", pod.name()))
}

/// Makes the Secret of `role` hold a usable token for each of its `joining` pods, and no other.
pub(super) async fn reconcile(
    kubernetes: &Kubernetes,
    mdm: &Admin,
    options: &Options,
    view: &View,
    role: Role,
    joining: &[&Pod],
) -> Result<Warnings, Error> {
    let secret = match kubernetes.secret(&secret_name(options, role)).await {
        Err(error) if error.is_absent_or_forbidden() && joining.is_empty() => return Ok(Warnings::new()),
        other => other?,
    };
    if joining.is_empty() && secret.data.keys().all(|entry| entry == CLUSTER_ID) {
        return Ok(Warnings::new());
    }
    // Read after the Secret, so that a token that another operator has just stored is not taken for a deleted one.
    let tokens = mdm_read!(mdm, Joining.list_tokens(ListJoinTokensRequest::default()))?.tokens;
    let mut plan = plan(view, joining, &options.client_name_prefix, &token_ids(&secret), &tokens);
    let mut changes: SecretChanges = plan.remove_entries.into_iter().map(|entry| (entry, None)).collect();
    let mut issued = Vec::new();
    let mut outcome = Ok(plan.warnings);
    for (pod, name) in plan.issue {
        let kind = role.kind().into();
        let valid_ms = TOKEN_LIFETIME_MS;
        let request = CreateJoinTokenRequest { kind, name, valid_ms, ..CreateJoinTokenRequest::default() };
        match mdm.create_join_token(request).await {
            Ok(reply) => {
                changes.insert(pod.name().to_owned(), Some(format!("{}@{}", reply.token, reply.mdm.join(","))));
                issued.push((pod, reply.id));
            }
            // A project's key does not see the client that holds the name.
            Err(error) if error.reason() == Some(Reason::AlreadyExists) => {
                let warning = format!("pod {} gets no join token; change client.namePrefix: {error}", pod.name());
                outcome.iter_mut().for_each(|warnings| warnings.push(warning.clone()));
            }
            Err(error) => {
                outcome = Err(error.into());
                break;
            }
        }
    }
    if !changes.is_empty()
        && let Err(error) = kubernetes.change_secret(&secret, &changes).await
    {
        // After any other error the tokens may be in the Secret. If they are not, they expire.
        if matches!(error, Error::Refused { code: ..500, .. }) {
            delete_tokens(mdm, issued.iter().map(|(_, id)| *id).collect()).await;
        }
        return Err(error);
    }
    for (pod, id) in &issued {
        tracing::info!("pod {} has join token {id}", pod.name());
    }
    plan.keep.extend(issued);
    for (pod, id) in plan.keep.into_iter().filter(|(pod, id)| !holds(pod, *id)) {
        if let Err(error) = kubernetes.annotate(pod, TOKEN_ANNOTATION, &id.to_string()).await {
            outcome = outcome.and(Err(error));
        }
    }
    delete_tokens(mdm, plan.delete_tokens).await;
    outcome
}

/// Stops at the first error, because the tokens expire anyway.
async fn delete_tokens(mdm: &Admin, ids: Vec<u64>) {
    for id in ids {
        if let Err(error) = mdm.delete_join_token(DeleteJoinTokenRequest { request: None, id }).await {
            return tracing::debug!("cannot delete the unused join token {id}: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::testing::{healthy, pod},
        *,
    };

    fn token(id: u64, role: Role, valid_ms: u64, used_by: &str) -> JoinTokenRow {
        JoinTokenRow { id, kind: role.kind().into(), valid_ms, used_by: used_by.into(), ..JoinTokenRow::default() }
    }

    fn issued(plan: &Plan<'_>) -> Vec<String> {
        plan.issue.iter().map(|(_, name)| name.clone()).collect()
    }

    #[test]
    fn new_pods_get_tokens_at_once_with_the_name_of_their_role() {
        let pods = Role::ALL.map(|role| Pod { seen_for: Duration::ZERO, ..pod(role, 7) });
        let plan = plan(&healthy(), &pods.each_ref(), "k8s-", &BTreeMap::new(), &[]);
        assert_eq!(issued(&plan), ["", "r-sds-7", "r-sdc-7", "", "k8s-node7"]);
    }

    #[test]
    fn a_known_pod_gets_a_token_only_when_its_process_is_gone_and_it_keeps_waiting() {
        for role in [Role::Mdm, Role::Sds] {
            let mut view = healthy();
            let mut pod = pod(role, 0);
            let counts = |view: &View, pod: &Pod| {
                let plan = plan(view, &[pod], "", &BTreeMap::new(), &[]);
                (plan.issue.len(), plan.warnings.len())
            };
            assert_eq!(counts(&view, &pod), (0, 1));
            view.stop(pod.name());
            assert_eq!(counts(&view, &pod), (1, 0));
            pod.seen_for = REJOIN_DELAY / 2;
            assert_eq!(counts(&view, &pod), (0, 0));
        }
    }

    #[test]
    fn a_token_is_replaced_if_it_is_expired_unknown_or_used_by_an_earlier_pod() {
        let outcome = |pod: &Pod, tokens: &[JoinTokenRow]| {
            let plan = plan(&healthy(), &[pod], "", &[(pod.name().to_owned(), Some(5))].into(), tokens);
            assert_eq!(plan.keep.len() + plan.issue.len(), 1);
            (plan.issue.len(), plan.delete_tokens)
        };
        let mut pod = pod(Role::Sds, 7);
        assert_eq!(outcome(&pod, &[token(5, Role::Sds, 1, "")]), (0, vec![]));
        assert_eq!(outcome(&pod, &[token(5, Role::Sds, 0, "")]), (1, vec![5]));
        assert_eq!(outcome(&pod, &[token(6, Role::Sds, 1, "")]), (1, vec![]));
        assert_eq!(outcome(&pod, &[token(5, Role::Sds, 1, "sds")]), (1, vec![]));
        pod.metadata.annotations.insert(TOKEN_ANNOTATION.into(), "5".into());
        assert_eq!(outcome(&pod, &[token(5, Role::Sds, 1, "sds")]), (0, vec![]));
    }

    #[test]
    fn cleaning_up_keeps_the_cluster_id_and_every_token_that_a_console_may_depend_on() {
        let tokens = [
            token(1, Role::Sds, 1, ""),
            token(2, Role::Sds, 1, "sds"),
            token(3, Role::Mgmt, 0, ""),
            token(4, Role::Mgmt, 1, ""),
            token(5, Role::Mgmt, 0, "mgmt"),
            token(6, Role::Sds, 1, ""),
        ];
        let entries = (1..=5).map(|id| (id.to_string(), Some(id))).chain([(CLUSTER_ID.to_owned(), None)]).collect();
        let plan = plan(&healthy(), &[], "", &entries, &tokens);
        assert_eq!(plan.remove_entries, ["1", "2", "3", "4", "5"]);
        assert_eq!(plan.delete_tokens, [1, 3]);
    }

    #[test]
    fn a_lone_mdm_does_not_claim_a_release_whose_other_mdms_have_state() {
        let mut view = healthy();
        assert_eq!(other_cluster(&view, "a", None), None);
        assert!(other_cluster(&view, "a", Some("b")).is_some());
        view.status.members.truncate(1);
        assert!(other_cluster(&view, "a", None).is_some());
        assert_eq!(other_cluster(&view, "a", Some("a\n")), None, "the others are being added");
        view.stop("r-mdm-1");
        view.stop("r-mdm-2");
        assert_eq!(other_cluster(&view, "a", None), None, "a new installation");
    }

    #[test]
    fn many_nodes_are_served_in_batches() {
        let pods: Vec<_> = (0..100).map(|number| pod(Role::Client, number)).collect();
        let plan = plan(&healthy(), &Vec::from_iter(&pods), "", &BTreeMap::new(), &[]);
        assert_eq!(plan.issue.len(), MAX_NEW_TOKENS);
    }
}
