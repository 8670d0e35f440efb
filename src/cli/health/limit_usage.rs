//! `pflex limits`: each limit, and how close the cluster is to it.

use pflex_admin::mdm_read;
use pflex_proto::pb::{Limit, LimitsRequest};

use crate::{
    base::error::Failure,
    cli::{Target, env::CommandEnv, shared::view::ViewArgs},
    output::{Document, Record, Value},
};

#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "Example:\n  pflex limits -o json | jq '.[] | select(.used * 10 > .limit * 8)'")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    #[command(flatten)]
    view: ViewArgs,
}

pub(crate) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let view = args.view;
    view.show(env, async || {
        let fresh = view.freshness();
        let request = LimitsRequest { stale: fresh.is_stale() };
        let reply = mdm_read!(session, "list limits", fresh, Insight.limits(request))?;
        Ok(Document::List("limits", reply.limits.iter().map(record).collect()))
    })
    .await
}

fn record(limit: &Limit) -> Record {
    let amount = |value| if limit.name.starts_with("bytes") { Value::Bytes(value) } else { Value::Count(value) };
    Record::new(&limit.name)
        .column("name", "NAME", &limit.name)
        .column("used", "USED", amount(limit.used))
        .column("limit", "LIMIT", amount(limit.limit))
        .column("object", "FULLEST", &limit.object)
}
