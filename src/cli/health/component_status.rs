//! `pflex health`: the current status of each component, and its history.

use clap::Subcommand;
use pflex_admin::mdm_read;
use pflex_common::display::names::kind_in_name;
use pflex_proto::pb::{ClusterStatusRequest, Component, ComponentKind, Sample, SamplesRequest};

use super::component_columns;
use crate::{
    base::error::{Exit, Failure},
    cli::{Target, env::CommandEnv, shared::view::ViewArgs},
    output::{Document, Record, Value},
};

#[derive(clap::Args, Clone, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  pflex health --watch=1s\n  pflex health history sds1"
)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    #[command(flatten)]
    view: ViewArgs,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Subcommand, Clone, Debug)]
enum Verb {
    /// Show recent health samples: cluster totals, or the heartbeats of one component.
    #[command(after_help = "Examples:\n  pflex health history\n  pflex health history sdc web1")]
    History {
        /// A component's kind and name, like `sds rack1`. A name like `sds1` needs no kind.
        #[arg(num_args = 1..=2, value_names = ["KIND", "NAME"])]
        component: Option<Vec<String>>,
        /// Maximum number of samples; one is taken per minute.
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=1440))]
        limit: u32,
        #[command(flatten)]
        view: ViewArgs,
    },
}

pub(crate) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    if let Some(Verb::History { component, limit, view }) = args.verb {
        let (kind, name) = parse_component(component.as_deref().unwrap_or_default())?;
        return view
            .show(env, async || {
                let fresh = view.freshness();
                let request = SamplesRequest { stale: fresh.is_stale(), limit, kind: kind.into(), name: name.clone() };
                let reply = mdm_read!(session, "show the history of health", fresh, Vitals.samples(request))?;
                if reply.more {
                    eprintln!("older health samples exist; --limit shows more of them");
                }
                let of_one = !name.is_empty();
                let rows = reply.samples.iter();
                let rows = rows
                    .map(|sample| if of_one { heartbeat_sample_record(sample) } else { cluster_sample_record(sample) });
                Ok(Document::List("samples", rows.collect()))
            })
            .await;
    }
    let view = args.view;
    view.repeat_or_stale(async |fresh| {
        let request = ClusterStatusRequest { stale: fresh.is_stale() };
        let status = mdm_read!(session, "show health", fresh, Cluster.status(request))?;
        let rows = status.components.iter().map(|component| record(component, status.log_time_ms));
        env.print(&Document::List("components", rows.collect()))
    })
    .await
}

fn parse_component(words: &[String]) -> Result<(ComponentKind, String), Failure> {
    let (kind, name) = match words {
        [kind, name] => (kind.as_str(), name),
        [name] => {
            let missing =
                || Failure::new(Exit::Usage, format!("give a kind and a name, like `sds rack1`, got `{name}`"));
            (kind_in_name(name).ok_or_else(missing)?, name)
        }
        _ => return Ok((ComponentKind::Unspecified, String::new())),
    };
    let kind = match kind {
        "mdm" => ComponentKind::Mdm,
        "sds" => ComponentKind::Sds,
        "sdc" => ComponentKind::Sdc,
        "mgmt" => ComponentKind::Mgmt,
        other => {
            let what = format!("unknown component kind `{other}`");
            return Err(Failure::new(Exit::Usage, what).remedy("give mdm, sds, sdc or mgmt, followed by a name"));
        }
    };
    Ok((kind, name.clone()))
}

fn record(component: &Component, now_log_ms: u64) -> Record {
    let addresses = component.addresses.clone().unwrap_or_default();
    let management = if addresses.management.is_empty() { addresses.api } else { addresses.management };
    let registered = Some(component.registered_at_ms).filter(|ms| *ms > 0).map_or(Value::Null, Value::Time);
    let since = Some(component.since_log_ms).filter(|at| *at > 0);
    let since = since.map(|at| component_columns::age(now_log_ms.saturating_sub(at)));
    let counts = component.oscillation.unwrap_or_default();
    Record::new(&component.name)
        .sorted_by(format!("{} {}", component.kind, component.name))
        .column("name", "NAME", &component.name)
        .column("kind", "KIND", component_columns::kind(component))
        .wide("id", "ID", component.id)
        .column("status", "STATUS", Value::state(&component.status))
        .column("for", "FOR", since)
        .column("heard", "LAST SEEN", component_columns::last_seen(component))
        .column("losses", "FAILURES 1M/1H/1D", component_columns::format_failure_counts(component))
        .column("address", "ADDRESS", management)
        .column("version", "VERSION", &component.version)
        .wide("host", "HOST", component.host.clone().unwrap_or_default().host_name)
        .wide("registered_at", "REGISTERED", registered)
        .column("registrations", "STARTS", component.registrations)
        .wide("why", "WHY", &component.why)
        .hidden("since_log_ms", component.since_log_ms)
        .hidden("heard_ms_ago", component.heard_ms_ago)
        .hidden("losses_minute", counts.minute)
        .hidden("losses_hour", counts.hour)
        .hidden("losses_day", counts.day)
        .hidden("kept_out_until_log_ms", Some(component.kept_out_until_log_ms).filter(|until| *until != 0))
}

fn cluster_sample_record(sample: &Sample) -> Record {
    let metric = |name: &str| sample.metrics.iter().find(|metric| metric.name == name).map_or(0, |metric| metric.value);
    let all = sample
        .metrics
        .iter()
        .map(|metric| Value::Object(vec![("name", (&metric.name).into()), ("value", metric.value.into())]));
    Record::new(sample.revision)
        .column("at", "AT", Value::Time(sample.at_ms))
        .column("active", "ACTIVE", metric("cluster.components_active"))
        .column("stale", "STALE", metric("cluster.components_stale"))
        .column("down", "DOWN", metric("cluster.components_down"))
        .column("degraded", "DEGRADED", metric("cluster.pgs_degraded"))
        .column("unavailable", "UNAVAILABLE", metric("cluster.pgs_unavailable"))
        .column("used_bytes", "USED", Value::Bytes(metric("cluster.used_bytes")))
        .column("reads", "READS", metric("pflex.sdc.reads"))
        .column("writes", "WRITES", metric("pflex.sdc.writes"))
        .wide("revision", "REVISION", sample.revision)
        .hidden("log_time_log_ms", sample.log_time_ms)
        .hidden("metrics", Value::List(all.collect()))
}

fn heartbeat_sample_record(sample: &Sample) -> Record {
    let found = sample.heartbeats;
    Record::new(sample.revision)
        .column("at", "AT", Value::Time(sample.at_ms))
        .column("reports", "REPORTS", found.map(|found| found.reports))
        .column("longest_gap_ms", "LONGEST GAP MS", found.map(|found| found.longest_gap_ms))
        .column("silent_ms", "SILENT MS", found.map(|found| found.silent_ms))
        .wide("revision", "REVISION", sample.revision)
        .hidden("log_time_log_ms", sample.log_time_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_component_is_named_by_its_kind_and_name() {
        let words = |words: &[&str]| parse_component(&words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>());
        assert_eq!(words(&["sds", "a"]).unwrap(), (ComponentKind::Sds, "a".to_owned()));
        assert_eq!(words(&["mdm2"]).unwrap(), (ComponentKind::Mdm, "mdm2".to_owned()));
        assert_eq!(words(&["sds"]).unwrap_err().exit(), Exit::Usage);
        assert_eq!(words(&[]).unwrap().1, "");
        assert_eq!(words(&["volume", "a"]).unwrap_err().exit(), Exit::Usage);
    }
}
