//! `pflex fault-set`: manages sets of servers that fail together, such as a rack. A fault set never holds two replicas
//! of the same data.

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{CreateFaultSetRequest, DeleteRequest, EntityKind, FaultSetRow, ListRequest, RenameKind};

use crate::{
    base::error::Failure,
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{
            existing::Differences,
            label_selector::ListArgs,
            lookup::Names,
            verbs::{self, ObjectKind},
            view::ViewArgs,
        },
    },
    connection::{lists::freshness, session::Session},
    output::{Record, Value},
    terminal::confirm::ConfirmArgs,
};

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Create a fault set. Add hosts to it with `pflex node set`, or servers with `sds add --fault-set`.
    #[command(after_help = "Example:\n  pflex fault-set create rack1 --domain default")]
    Create {
        name: String,
        /// Its protection domain [default: the only domain].
        #[arg(long, add = NameKind::Domains.candidates())]
        domain: Option<String>,
        /// Succeed if the fault set already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the fault sets.
    #[command(after_help = "Example:\n  pflex fault-set list")]
    List {
        #[command(flatten)]
        view: ListArgs,
    },
    /// Show a fault set.
    #[command(after_help = "Example:\n  pflex fault-set show rack1")]
    Show {
        #[arg(add = NameKind::FaultSets.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Rename a fault set.
    #[command(after_help = "Example:\n  pflex fault-set rename rack1 rack-a")]
    Rename {
        #[arg(add = NameKind::FaultSets.candidates())]
        name: String,
        new_name: String,
    },
    /// Delete a fault set that has no servers.
    #[command(after_help = "Example:\n  pflex fault-set delete rack1 --yes")]
    Delete {
        #[arg(add = NameKind::FaultSets.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Create { name, domain, if_not_exists } => {
            let what = format!("create fault set {name}");
            let request = CreateFaultSetRequest {
                request: None,
                name: name.clone(),
                domain: domain.clone().unwrap_or_default(),
                if_not_exists,
            };
            let set = session.change(&what, Admin::create_fault_set, request).await?;
            let requested = domain.as_deref().filter(|_| if_not_exists);
            Differences::of_domain(&session, set.domain_id, requested).await.warn(&format!("fault set {name}"));
            verbs::print::<FaultSets>(env, &session, &name).await
        }
        Verb::List { view } => verbs::list::<FaultSets>(env, &session, &view).await,
        Verb::Show { name, view } => verbs::show::<FaultSets>(env, &session, &name, &view).await,
        Verb::Rename { name, new_name } => {
            verbs::rename::<FaultSets>(env, &session, RenameKind::FaultSet, &name, &new_name).await
        }
        Verb::Delete { name, confirm } => verbs::remove::<FaultSets>(&session, &name, confirm).await,
    }
}

struct FaultSets;

impl ObjectKind for FaultSets {
    const ENTITY: EntityKind = EntityKind::FaultSet;
    const NOUN: &'static str = "fault set";
    const PLURAL: &'static str = "fault sets";
    const COMMAND: &'static str = "fault-set";

    async fn records(session: &Session, what: &str, request: ListRequest) -> Result<Vec<Record>, Failure> {
        let fresh = freshness(&request);
        let domains = Names::domains(session, fresh).await?;
        let reply = mdm_read!(session, what, fresh, Topology.list_fault_sets(request))?;
        Ok(reply.fault_sets.iter().map(|row| record(row, &domains)).collect())
    }

    async fn remove(session: &Session, what: &str, request: DeleteRequest) -> Result<(), Failure> {
        session.change(what, Admin::delete_fault_set, request).await.map(drop)
    }
}

fn record(row: &FaultSetRow, domains: &Names) -> Record {
    Record::named(&row.name)
        .column("name", "NAME", &row.name)
        .wide("id", "ID", row.id)
        .column("domain", "DOMAIN", domains.name_of(row.domain_id))
        .column("sds", "SERVERS", Value::names(row.sds.clone()))
}
