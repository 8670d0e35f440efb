//! `pflex domain`: manages protection domains. All replicas of a pool stay within one domain.

use clap::Subcommand;
use pflex_admin::{mdm_read, mdm_write};
use pflex_proto::pb::{CreateDomainRequest, DeleteRequest, Domain, EntityKind, ListRequest, RenameKind};

use crate::{
    cli::{
        CommandEnv,
        help::name_completion::NameKind,
        shared::{
            generic_subcommands::{self, ObjectKind},
            id_to_name_lookup::freshness,
            label_selector::ListArgs,
            watch_and_stale_flags::ViewArgs,
        },
    },
    confirm::ConfirmArgs,
    error::Failure,
    mdm_client::Session,
    output::Record,
};

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Create a protection domain.
    #[command(after_help = "Example:\n  pflex domain create row-a")]
    Create {
        name: String,
        /// Succeed if the domain already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the protection domains.
    #[command(after_help = "Example:\n  pflex domain list -o name")]
    List {
        #[command(flatten)]
        view: ListArgs,
    },
    /// Show a protection domain.
    #[command(after_help = "Example:\n  pflex domain show default")]
    Show {
        #[arg(add = NameKind::Domains.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Rename a protection domain.
    #[command(after_help = "Example:\n  pflex domain rename row-a row-b")]
    Rename {
        #[arg(add = NameKind::Domains.candidates())]
        name: String,
        new_name: String,
    },
    /// Delete an empty protection domain.
    #[command(after_help = "Example:\n  pflex domain delete row-a --yes")]
    Delete {
        #[arg(add = NameKind::Domains.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Create { name, if_not_exists } => {
            let what = format!("create domain {name}");
            let request = CreateDomainRequest { request: None, name: name.clone(), if_not_exists };
            mdm_write!(session, &what, Admin.create_domain(request))?;
            generic_subcommands::print::<Domains>(env, &session, &name).await
        }
        Verb::List { view } => generic_subcommands::list::<Domains>(env, &session, &view).await,
        Verb::Show { name, view } => generic_subcommands::show::<Domains>(env, &session, &name, &view).await,
        Verb::Rename { name, new_name } => {
            generic_subcommands::rename::<Domains>(env, &session, RenameKind::Domain, &name, &new_name).await
        }
        Verb::Delete { name, confirm } => generic_subcommands::remove::<Domains>(&session, &name, confirm).await,
    }
}

struct Domains;

impl ObjectKind for Domains {
    const ENTITY: EntityKind = EntityKind::Domain;
    const NOUN: &'static str = "domain";
    const PLURAL: &'static str = "domains";
    const COMMAND: &'static str = "domain";

    async fn records(session: &Session, what: &str, request: ListRequest) -> Result<Vec<Record>, Failure> {
        let fresh = freshness(&request);
        let reply = mdm_read!(session, what, fresh, Admin.list_domains(request))?;
        Ok(reply.domains.iter().map(record).collect())
    }

    async fn remove(session: &Session, what: &str, request: DeleteRequest) -> Result<(), Failure> {
        mdm_write!(session, what, Admin.delete_domain(request)).map(drop)
    }
}

fn record(domain: &Domain) -> Record {
    Record::named(&domain.name).column("name", "NAME", &domain.name).column("id", "ID", domain.id)
}
