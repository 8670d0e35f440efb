//! `pflex cluster join-token`: single-use tokens with which a process on another host joins the cluster.

use std::{path::Path, time::Duration};

use clap::{Subcommand, ValueEnum};
use pflex_admin::{Admin, mdm_read};
use pflex_proto::{
    auth::join_token::JoinToken,
    pb::{
        ComponentKind, CreateJoinTokenRequest, DeleteJoinTokenRequest, JoinRequest, JoinTokenRow,
        ListJoinTokensRequest, TopologyRequest,
    },
};

use super::CommandEnv;
use crate::{
    base::{
        error::{Exit, Failure},
        units::{format_duration, format_seconds, parse_duration},
    },
    cli::{
        help::name_completion::NameKind,
        shared::{existing::Differences, view::ViewArgs},
    },
    connection::session::{Freshness, Session},
    daemon::Certificates,
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

/// Lifetime of the join token that `pflex cluster certify` creates and uses immediately.
const CERTIFY_TOKEN_TTL_MS: u64 = 60_000;

pflex_proto::spelled! {
    /// The role of a joining process.
    #[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
    pub(in crate::cli) enum RoleArg {
        /// Metadata manager.
        Mdm = "mdm",
        /// Storage server.
        Sds = "sds",
        /// Storage client.
        Sdc = "sdc",
        /// Management console.
        Mgmt = "mgmt",
    }
}

impl RoleArg {
    const fn kind(self) -> ComponentKind {
        match self {
            Self::Mdm => ComponentKind::Mdm,
            Self::Sds => ComponentKind::Sds,
            Self::Sdc => ComponentKind::Sdc,
            Self::Mgmt => ComponentKind::Mgmt,
        }
    }
}

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// Create a join token. It is printed only once.
    #[command(after_help = "The token lets exactly one process join, and only in the given role.\n\
        For whole hosts, see `pflex setup invite`.\n\n\
        Examples:\n  \
        pflex cluster join-token create --role sds\n  \
        pflex sds --join TOKEN@10.0.0.1:8001 --data-dir /var/lib/pflex/sds --device /dev/sdb     on the new host")]
    Create {
        /// The role of the joining process.
        #[arg(long, value_enum)]
        role: RoleArg,
        /// How long the join token is valid, like 30m or 2d.
        #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "1h")]
        ttl: Duration,
        /// Name of the server, client or console [default: the next free name]. An existing one gets new certificates.
        #[arg(long)]
        name: Option<String>,
        /// The protection domain of a server [default: the only domain].
        #[arg(long, add = NameKind::Domains.candidates())]
        domain: Option<String>,
        /// The fault set of a server [default: none; it fails independently].
        #[arg(long, add = NameKind::FaultSets.candidates())]
        fault_set: Option<String>,
        /// The project of a client [default: that of your key].
        #[arg(long, add = NameKind::Projects.candidates(), value_parser = clap::builder::NonEmptyStringValueParser::new())]
        project: Option<String>,
        /// Accept the name of an active client, which then loses its identity and its volumes to the new one.
        #[arg(long, requires = "name")]
        replace: bool,
        /// Succeed if a valid token for this role and name already exists. That token cannot be printed again.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List join tokens, both unused and used.
    #[command(after_help = "Example:\n  pflex cluster join-token list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Delete a join token. This revokes its whole invitation, and a console that joined with it.
    #[command(after_help = "Example:\n  pflex cluster join-token delete 17 --yes")]
    Delete {
        /// The join token's id, as shown by `list`.
        id: u64,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Create { role, ttl, name, domain, fault_set, project, replace, if_not_exists } => {
            let name = name.unwrap_or_default();
            let is_match = |token: &&JoinTokenRow| {
                token.kind() == role.kind() && token.name == name && token.used_by.is_empty() && token.valid_ms > 0
            };
            if if_not_exists && let Some(token) = rows(&session, Freshness::Linearizable).await?.iter().find(is_match) {
                Differences::default()
                    .of("domain", &token.domain, domain.as_ref())
                    .of("fault-set", &token.fault_set, fault_set.as_ref())
                    .of("project", &token.project, project.as_ref())
                    .warn(&format!("join token {}", token.id));
                return env.print(&Document::One(record(token)));
            }
            let request = CreateJoinTokenRequest {
                request: None,
                kind: role.kind().into(),
                name,
                domain: domain.unwrap_or_default(),
                fault_set: fault_set.unwrap_or_default(),
                valid_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
                project: project.unwrap_or_default(),
                replace,
            };
            let reply = session.change("create a join token", Admin::create_join_token, request).await?;
            let invitation = format!("{}@{}", reply.token, reply.mdm.join(","));
            // `-o name` prints exactly the value that the joining daemon passes to `--join`.
            let row = Record::new(&invitation).column("id", "ID", reply.id).column("join", "JOIN", &invitation);
            env.print(&Document::One(row))
        }
        Verb::List { view } => {
            view.show(env, async || {
                let tokens = rows(&session, view.freshness()).await?;
                Ok(Document::List("tokens", tokens.iter().map(record).collect()))
            })
            .await
        }
        Verb::Delete { id, confirm: args } => {
            let what = format!("delete join token {id}");
            let request = DeleteJoinTokenRequest { request: None, id };
            let delete = async |session: &Session| session.change(&what, Admin::delete_join_token, request).await;
            if run_confirmed(&session, args, &format!("remove join token {id}"), &id.to_string(), delete)
                .await?
                .is_some()
            {
                eprintln!("join token {id} is deleted");
            }
            Ok(())
        }
    }
}

async fn rows(session: &Session, fresh: Freshness) -> Result<Vec<JoinTokenRow>, Failure> {
    let request = ListJoinTokensRequest { stale: fresh.is_stale() };
    Ok(mdm_read!(session, "list join tokens", fresh, Joining.list_tokens(request))?.tokens)
}

/// `pflex cluster certify`: issues certificates to an existing process by joining again under its name.
pub(super) async fn certify(role: RoleArg, name: &str, dir: &Path, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let what = format!("issue TLS certificates to {name}");
    let certificates = Certificates::at(dir.to_owned());
    let public_key = certificates.load_or_create_key()?.public_key_raw().to_vec();
    let kind = role.kind().into();
    let name = name.to_owned();
    // The process must exist, so that a typo does not add a new one. Consoles are not in the topology.
    let request = TopologyRequest { stale: false };
    let topology = mdm_read!(session, &what, Freshness::Linearizable, Discovery.topology(request))?.components;
    if role != RoleArg::Mgmt && !topology.iter().any(|component| component.kind == kind && component.name == name) {
        return Err(Failure::new(Exit::NotFound, format!("{what}: the cluster has no {role} of this name")));
    }
    let request = CreateJoinTokenRequest {
        kind,
        name,
        valid_ms: CERTIFY_TOKEN_TTL_MS,
        replace: true,
        ..CreateJoinTokenRequest::default()
    };
    let token = session.change(&what, Admin::create_join_token, request).await?.token;
    let token: JoinToken = token.parse().map_err(|error| Failure::new(Exit::Failed, format!("{what}: {error}")))?;
    let token = token.secret.to_string();
    let hosts = certificates.hosts();
    let request = JoinRequest { token, kind, public_key, hosts, ..JoinRequest::default() };
    let reply = session.run(&what, async |admin| admin.join(request).await).await?;
    certificates.write(&reply.certificates.unwrap_or_default())?;
    eprintln!("wrote the certificates of {} to {}", reply.name, dir.display());
    Ok(())
}

fn record(token: &JoinTokenRow) -> Record {
    let role = token.kind().as_str_name().trim_start_matches("COMPONENT_KIND_").to_lowercase();
    let state = match (token.used_by.as_str(), token.valid_ms) {
        ("", 0) => Value::labelled_state("over", "expired"),
        ("", ms) => Value::labelled_state(
            &format!("good for {}", format_seconds(ms)),
            &format!("good for {}", format_duration(Duration::from_millis(ms))),
        ),
        (by, _) => format!("used by {by}").into(),
    };
    Record::new(token.id)
        .column("id", "ID", token.id)
        .column("role", "ROLE", role)
        .column("name", "NAME", &token.name)
        .column("state", "STATE", state)
        .hidden("valid_ms", token.valid_ms)
        .hidden("used_by", &token.used_by)
        .wide("domain", "DOMAIN", &token.domain)
        .wide("fault_set", "FAULT SET", &token.fault_set)
        .wide("created_at", "CREATED", Value::Time(token.created_at_ms))
        .project(&token.project)
}
