//! `pflex gateway`: lets clients serve NVMe/TCP.

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{DisableGatewayRequest, EnableGatewayRequest, NvmeGateway};

use crate::{
    base::error::Failure,
    cli::{
        Target,
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{transfer_fields as fields, view::ViewArgs},
    },
    connection::{lists::list_all, session::Session},
    output::{Document, Record},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    pub(in crate::cli) target: Target,
    #[command(subcommand)]
    pub(in crate::cli) verb: Verb,
}

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// Make a client a gateway, or change its address.
    #[command(after_help = "Example:\n  pflex gateway enable sdc1 --address 192.0.2.11")]
    Enable {
        #[arg(add = NameKind::Clients.candidates())]
        client: String,
        /// Where it listens, and hosts connect [default: the IP of its control address; port 4420].
        #[arg(long, value_name = "IP[:PORT]")]
        address: Option<String>,
        /// The port of its discovery controller.
        #[arg(long, value_name = "PORT", default_value_t = 8009, value_parser = clap::value_parser!(u16).range(1..))]
        discovery_port: u16,
    },
    /// Stop a gateway. Its hosts continue on their other paths.
    #[command(after_help = "Example:\n  pflex gateway disable sdc1 --yes")]
    Disable {
        #[arg(add = NameKind::Clients.candidates())]
        client: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// List the gateways.
    #[command(after_help = "Example:\n  pflex gateway list")]
    List(ViewArgs),
}

pub(in crate::cli) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Enable { client, address, discovery_port } => {
            let what = format!("enable gateway {client}");
            let address = address.unwrap_or_default();
            let discovery_port = discovery_port.into();
            let request = EnableGatewayRequest { request: None, client, address, discovery_port };
            env.print(&Document::One(record(&session.change(&what, Admin::enable_gateway, request).await?)))
        }
        Verb::Disable { client, confirm } => {
            let what = format!("disable gateway {client}");
            super::paths::warn_about_hosts_of(&session, &client).await?;
            let request = DisableGatewayRequest { request: None, client: client.clone() };
            let disable = async |session: &Session| session.change(&what, Admin::disable_gateway, request).await;
            if run_confirmed(&session, confirm, &what, &client, disable).await?.is_some() {
                eprintln!("client {client} is no longer a gateway");
            }
            Ok(())
        }
        Verb::List(view) => {
            let fresh = view.freshness();
            let list = async || {
                let reply = mdm_read!(session, "list gateways", fresh, Hosts.list_gateways(list_all(fresh)))?;
                Ok(Document::List("gateways", reply.gateways.iter().map(record).collect()))
            };
            view.show(env, list).await
        }
    }
}

fn record(gateway: &NvmeGateway) -> Record {
    Record::named(&gateway.client)
        .column("client", "CLIENT", &gateway.client)
        .column("address", "ADDRESS", &gateway.address)
        .column("discovery_port", "DISCOVERY PORT", gateway.discovery_port)
        .column("connected_hosts", "HOSTS", gateway.connected_hosts)
        .column("problem", "PROBLEM", fields::text(&gateway.problem))
}
