//! `pflex cluster authority`: manages the certificate authorities (CAs) that sign the certificates of the cluster's
//! processes.

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_common::certificate::fingerprint;
use pflex_proto::pb::{AuthoritiesRequest, AuthorityRow, DropAuthorityRequest, RotateAuthorityRequest};

use crate::{
    base::error::Failure,
    cli::{cluster::CommandEnv, shared::view::ViewArgs},
    connection::session::Session,
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// List the trusted certificate authorities (CAs).
    #[command(after_help = "Example:\n  pflex cluster authority list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Create a new CA, which signs all certificates from now on.
    #[command(
        after_help = "Processes renew their certificates automatically within two hours, without downtime. The\n\
                      previous CA stays trusted until you `drop` it.\n\n\
                      Every MDM holds the CA key. After removing an untrusted MDM, run both `rotate` and `drop`,\n\
                      and block its host from the cluster's ports until then: while the old CA is trusted, its key\n\
                      can be used to obtain certificates from the new CA.\n\n\
                      Example:\n  pflex cluster authority rotate"
    )]
    Rotate,
    /// Stop trusting a CA. Processes that only have its certificates can no longer authenticate.
    #[command(after_help = "Example:\n  pflex cluster authority drop 1 --yes")]
    Drop {
        /// The CA's generation, as shown by `list`.
        generation: u32,
        /// Drop the CA even if some processes may not have a newer certificate yet; those must join again.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::List { view } => {
            view.show(env, async || {
                let fresh = view.freshness();
                let request = AuthoritiesRequest { stale: fresh.is_stale() };
                let reply = mdm_read!(session, "list certificate authorities", fresh, Joining.authorities(request))?;
                Ok(Document::List("authorities", reply.authorities.iter().map(record).collect()))
            })
            .await
        }
        Verb::Rotate => {
            let request = RotateAuthorityRequest { request: None };
            let reply = session.change("rotate the certificate authority", Admin::rotate_authority, request).await?;
            let row = Record::new(reply.generation).column("generation", "GENERATION", reply.generation);
            env.print(&Document::One(row))
        }
        Verb::Drop { generation, force, confirm: args } => {
            let name = format!("certificate authority {generation}");
            let what = format!("drop {name}");
            let action = format!("stop trusting {name}");
            let request = DropAuthorityRequest { request: None, generation, force };
            let remove = async |session: &Session| session.change(&what, Admin::drop_authority, request).await;
            if run_confirmed(&session, args, &action, &generation.to_string(), remove).await?.is_some() {
                eprintln!("{name} is no longer trusted");
            }
            Ok(())
        }
    }
}

fn record(row: &AuthorityRow) -> Record {
    let fingerprint = fingerprint(&row.certificate).map(|known| known.to_string()).unwrap_or_default();
    Record::new(row.generation)
        .column("generation", "GENERATION", row.generation)
        .column("signs", "SIGNS", row.signs)
        .column("fingerprint", "FINGERPRINT", fingerprint)
        .wide("created_at", "CREATED", Value::Time(row.created_at_ms))
        .hidden("certificate", &row.certificate)
}
