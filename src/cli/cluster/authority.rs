//! `pflex cluster authority`: who signs the certificates of the cluster's processes.

use clap::Subcommand;
use pflex_common::certificate::fingerprint;
use pflex_proto::pb::{
    AuthoritiesRequest, AuthorityRow, DropAuthorityRequest, RotateAuthorityRequest, joining_client::JoiningClient,
};

use super::Tool;
use crate::{
    cli::view::ViewArgs,
    client::{Session, ask, change},
    confirm::{ConfirmArgs, confirmed},
    error::Failure,
    output::{Document, Record, Value},
};

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// List those that processes trust.
    #[command(after_help = "Example:\n  pflex cluster authority list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Make another one, which signs from now on.
    #[command(
        after_help = "Processes get its certificates by themselves, within two hours, while everything goes on. The one before stays\n\
        trusted until `drop`.\n\n\
        Each MDM has the key. After taking out one that you do not trust, do both, and keep its host away from the\n\
        cluster's ports until then: with the old key somebody can get certificates of the new authority, too, as long\n\
        as the old one is trusted.\n\n\
        Example:\n  pflex cluster authority rotate"
    )]
    Rotate,
    /// Trust one no longer: who has only its certificates is a stranger.
    #[command(after_help = "Example:\n  pflex cluster authority drop 1 --yes")]
    Drop {
        /// Which, as `list` shows it.
        generation: u32,
        /// Even if processes may have no other certificate yet: those must join again.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(super) async fn run(verb: Verb, tool: &Tool) -> Result<(), Failure> {
    let session = tool.session()?;
    match verb {
        Verb::List { view } => {
            view.show(tool, async || {
                let fresh = view.freshness();
                let request = AuthoritiesRequest { stale: fresh.is_stale() };
                let reply = ask!(session, "list authorities", fresh, JoiningClient.authorities(request))?;
                Ok(Document::List("authorities", reply.authorities.iter().map(record).collect()))
            })
            .await
        }
        Verb::Rotate => {
            let request = RotateAuthorityRequest { request: None };
            let reply = change!(session, "rotate the authority", JoiningClient.rotate_authority(request))?;
            let row = Record::new(reply.generation).column("generation", "GENERATION", reply.generation);
            tool.print(&Document::One(row))
        }
        Verb::Drop { generation, force, confirm: args } => {
            let name = format!("authority {generation}");
            let (what, action) = (format!("drop {name}"), format!("trust {name} no longer"));
            let request = DropAuthorityRequest { request: None, generation, force };
            let remove = async |session: &Session| change!(session, &what, JoiningClient.drop_authority(request));
            if confirmed(&session, args, &action, &generation.to_string(), remove).await?.is_some() {
                eprintln!("{name} is trusted no more");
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
