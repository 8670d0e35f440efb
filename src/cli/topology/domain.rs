//! `pflex domain`: manages protection domains. All replicas of a pool stay within one domain.

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{CreateDomainRequest, DeleteRequest, Domain, EntityKind, ListRequest, RenameKind};

use crate::{
    base::error::Failure,
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{
            label_selector::ListArgs,
            verbs::{self, ObjectKind},
            view::ViewArgs,
        },
    },
    connection::{lists::freshness, session::Session},
    output::Record,
    terminal::confirm::ConfirmArgs,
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
            session.change(&what, Admin::create_domain, request).await?;
            verbs::print::<Domains>(env, &session, &name).await
        }
        Verb::List { view } => verbs::list::<Domains>(env, &session, &view).await,
        Verb::Show { name, view } => verbs::show::<Domains>(env, &session, &name, &view).await,
        Verb::Rename { name, new_name } => {
            verbs::rename::<Domains>(env, &session, RenameKind::Domain, &name, &new_name).await
        }
        Verb::Delete { name, confirm } => verbs::remove::<Domains>(&session, &name, confirm).await,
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
        session.change(what, Admin::delete_domain, request).await.map(drop)
    }
}

fn record(domain: &Domain) -> Record {
    Record::named(&domain.name).column("name", "NAME", &domain.name).column("id", "ID", domain.id)
}
