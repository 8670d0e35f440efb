//! `pflex links`: loss and round-trip time between the processes.

use pflex_admin::mdm_read;
use pflex_common::display::{format_us, names::without_repeated_kind};
use pflex_proto::pb::{Link, LinksRequest};

use crate::{
    base::error::Failure,
    cli::{Target, env::CommandEnv, shared::view::WatchArgs},
    connection::session::Freshness,
    output::{Document, Record, Value},
};

#[derive(clap::Args, Clone, Debug)]
#[command(
    after_help = "Each row has the probes of the last 10 seconds. A probe crosses its link in both directions.\n\n\
                        Example:\n  pflex links sds1"
)]
pub(crate) struct Args {
    /// Show only the links of the server, client or MDM with this name.
    name: Option<String>,
    /// Show at most this many links, the worst first.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    limit: u32,
    #[command(flatten)]
    pub(crate) target: Target,
    #[command(flatten)]
    watch: WatchArgs,
}

pub(crate) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let show = async || {
        let request = LinksRequest { name: args.name.clone().unwrap_or_default(), limit: args.limit };
        let reply = mdm_read!(session, "list links", Freshness::Linearizable, Insight.links(request))?;
        env.print(&Document::List("links", reply.links.iter().map(record).collect()))?;
        if reply.total > args.limit {
            eprintln!("showing the worst {} of {} links; give a name, or raise --limit", args.limit, reply.total);
        }
        Ok(())
    };
    args.watch.repeat(show).await
}

fn record(link: &Link) -> Record {
    let loss = link.loss_percent();
    let rtt = link.rtt_us.map(|us| Value::from(us).labelled(format_us(us.into())));
    let end = |object: &String| Value::from(object).labelled(without_repeated_kind(object));
    Record::new(format!("{} to {}", link.from, link.to))
        .column("from", "FROM", end(&link.from))
        .column("to", "TO", end(&link.to))
        .column("address", "ADDRESS", &link.address)
        .column("state", "STATE", link.state_label())
        .column("loss_percent", "LOSS", Value::from(loss).labelled(format!("{loss} %")))
        .column("rtt_us", "RTT", rtt)
        .column("probes", "PROBES", link.probes)
}
