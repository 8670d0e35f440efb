//! `pflex cluster join-token`: with one of these a process on another host becomes a part of the cluster, once.

use std::{fmt, path::Path, time::Duration};

use clap::{Subcommand, ValueEnum};
use pflex_proto::{
    join_token::JoinToken,
    pb::{
        ComponentKind, CreateJoinTokenRequest, DeleteJoinTokenRequest, JoinRequest, JoinTokenRow,
        ListJoinTokensRequest, TopologyRequest, discovery_client::DiscoveryClient, joining_client::JoiningClient,
    },
};

use super::Tool;
use crate::{
    cli::{complete::Of, view::ViewArgs},
    client::{Freshness, Session, ask, change},
    confirm::{ConfirmArgs, confirmed},
    daemon::Certificates,
    error::{Exit, Failure},
    output::{Document, Record, Value},
    units::{format_duration, parse_duration},
};

/// For a token that is used at once.
const MOMENT_MS: u64 = 60_000;

/// As what a process joins.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::cli) enum RoleArg {
    /// Keeps the metadata.
    Mdm,
    /// Keeps blocks.
    Sds,
    /// Serves volumes.
    Sdc,
    /// Is a console.
    Mgmt,
}

impl fmt::Display for RoleArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Mdm => "mdm",
            Self::Sds => "sds",
            Self::Sdc => "sdc",
            Self::Mgmt => "mgmt",
        })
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
    /// Make a token and print it, this once.
    #[command(after_help = "It lets one process join, in this role and no other.\n\n\
        Examples:\n  pflex cluster join-token create --role sds\n  \
        pflex sds --join TOKEN@10.0.0.1:8001 --data-dir /var/lib/pflex/sds --device /dev/sdb     on the new host")]
    Create {
        /// As what the process joins.
        #[arg(long, value_enum)]
        role: RoleArg,
        /// How long it is good, like 30m or 2d.
        #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "1h")]
        ttl: Duration,
        /// The name that an SDS, SDC or console gets [default: the next free one]. One that exists gets new certificates.
        #[arg(long)]
        name: Option<String>,
        /// The protection domain of an SDS [default: the only one].
        #[arg(long, add = Of::Domains.candidates())]
        domain: Option<String>,
        /// The fault set of an SDS [default: it fails alone].
        #[arg(long, add = Of::FaultSets.candidates())]
        fault_set: Option<String>,
        /// Succeed if there is a good token for this role and name already, which cannot be printed again.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the tokens that can be used, and those that were.
    #[command(after_help = "Example:\n  pflex cluster join-token list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Remove a token: from now on nobody joins with it, and a console that did is refused.
    #[command(after_help = "Example:\n  pflex cluster join-token delete 17 --yes")]
    Delete {
        /// Its number, as `list` shows it.
        id: u64,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(super) async fn run(verb: Verb, tool: &Tool) -> Result<(), Failure> {
    let session = tool.session()?;
    match verb {
        Verb::Create { role, ttl, name, domain, fault_set, if_not_exists } => {
            let name = name.unwrap_or_default();
            let is_it = |token: &&JoinTokenRow| {
                token.kind() == role.kind() && token.name == name && token.used_by.is_empty() && token.valid_ms > 0
            };
            if if_not_exists && let Some(token) = rows(&session, Freshness::Linearizable).await?.iter().find(is_it) {
                return tool.print(&Document::One(record(token)));
            }
            let request = CreateJoinTokenRequest {
                request: None,
                kind: role.kind().into(),
                name,
                domain: domain.unwrap_or_default(),
                fault_set: fault_set.unwrap_or_default(),
                valid_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            };
            let reply = change!(session, "create a join token", JoiningClient.create_token(request))?;
            let invitation = format!("{}@{}", reply.token, reply.mdm.join(","));
            // `-o name` prints what `--join` takes, and nothing else.
            let row = Record::new(&invitation).column("id", "ID", reply.id).column("join", "JOIN", &invitation);
            tool.print(&Document::One(row))
        }
        Verb::List { view } => {
            view.show(tool, async || {
                let tokens = rows(&session, view.freshness()).await?;
                Ok(Document::List("tokens", tokens.iter().map(record).collect()))
            })
            .await
        }
        Verb::Delete { id, confirm: args } => {
            let (what, request) = (format!("delete join token {id}"), DeleteJoinTokenRequest { request: None, id });
            let delete = async |session: &Session| change!(session, &what, JoiningClient.delete_token(request));
            if confirmed(&session, args, &format!("remove join token {id}"), &id.to_string(), delete).await?.is_some() {
                eprintln!("join token {id} is deleted");
            }
            Ok(())
        }
    }
}

async fn rows(session: &Session, fresh: Freshness) -> Result<Vec<JoinTokenRow>, Failure> {
    let request = ListJoinTokensRequest { stale: fresh.is_stale() };
    Ok(ask!(session, "list join tokens", fresh, JoiningClient.list_tokens(request))?.tokens)
}

/// `pflex cluster certify`: certificates for a process that is a part of the cluster already. It joins once more, in its own place.
pub(super) async fn certify(role: RoleArg, name: &str, dir: &Path, tool: &Tool) -> Result<(), Failure> {
    let (session, what) = (tool.session()?, format!("certify {name}"));
    let certificates = Certificates::at(dir.to_owned());
    let public_key = certificates.own_key()?.public_key_raw().to_vec();
    let (kind, name) = (role.kind().into(), name.to_owned());
    // It must be there: a slip of the pen must not make another one. Consoles are not in the topology.
    let request = TopologyRequest { stale: false };
    let known = ask!(session, &what, Freshness::Linearizable, DiscoveryClient.topology(request))?.components;
    if role != RoleArg::Mgmt && !known.iter().any(|component| component.kind == kind && component.name == name) {
        return Err(Failure::new(Exit::NotFound, format!("{what}: the cluster has no {role} of this name")));
    }
    let request = CreateJoinTokenRequest { kind, name, valid_ms: MOMENT_MS, ..CreateJoinTokenRequest::default() };
    let token = change!(session, &what, JoiningClient.create_token(request))?.token;
    let token: JoinToken = token.parse().map_err(|error| Failure::new(Exit::Failed, format!("{what}: {error}")))?;
    let (token, hosts) = (token.secret.to_string(), certificates.hosts());
    let request = JoinRequest { token, kind, public_key, hosts, ..JoinRequest::default() };
    let reply = ask!(session, &what, Freshness::Linearizable, JoiningClient.join(request))?;
    certificates.write(&reply.certificates.unwrap_or_default())?;
    eprintln!("{} has its certificates in {}", reply.name, dir.display());
    Ok(())
}

fn record(token: &JoinTokenRow) -> Record {
    let role = token.kind().as_str_name().trim_start_matches("COMPONENT_KIND_").to_lowercase();
    let state = match (token.used_by.as_str(), token.valid_ms) {
        ("", 0) => "over".to_owned(),
        ("", ms) => format!("good for {}", format_duration(Duration::from_millis(ms))),
        (by, _) => format!("used by {by}"),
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
}
