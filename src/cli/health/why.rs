//! `pflex why`: explains which rule, fault or limit put an object in its state, and at which revision.

use std::collections::BTreeSet;

use pflex_admin::mdm_read;
use pflex_common::display::{escape, state_phrase};
use pflex_mdm_core::health::ObjectState;
use pflex_proto::pb::{Cause, Explanation, WhyRequest};

use super::bottleneck;
use crate::{
    base::{error::Failure, units::format_time},
    cli::{Target, env::CommandEnv, shared::view::ViewArgs},
    connection::session::Session,
    output::{self, Document, Format, Record, Value, prose},
};

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  pflex why cluster\n  pflex why volume demo\n  pflex why node host2\n  \
                        pflex why pg 1.17\n  pflex why backup target nas\n\n\
                        For a volume with IO, this measures for half a second, and names a limit that throttles it\n\
                        and its slowest disk and link. Of a deleted object, it says who deleted it, with status 3.")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    /// The object to explain: `cluster`, a kind and a name (`volume db`, `node host2`, `pg 1.17`), or just a name.
    #[arg(required = true, num_args = 1..=3, value_name = "OBJECT")]
    object: Vec<String>,
    #[command(flatten)]
    view: ViewArgs,
}

pub(crate) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let object = args.object.join(" ");
    let what = format!("explain {object}");
    let view = args.view;
    view.repeat_or_stale(async |fresh| {
        let request = WhyRequest { stale: fresh.is_stale(), object: object.clone() };
        let mut reply = mdm_read!(session, &what, fresh, Insight.why(request))?;
        let mut texts = Vec::new();
        for explanation in &mut reply.explanations {
            let is_throttled = !fresh.is_stale() && Box::pin(add_bottlenecks(&session, explanation)).await;
            texts.push(render_explanation(explanation, is_throttled));
        }
        match env.format(Format::Table) {
            // The explanations of `pflex why` are sentences, so they are printed as text instead of a table.
            Format::Table | Format::Wide => output::write_out(&texts.join("\n")),
            format @ (Format::Json | Format::Yaml | Format::Csv | Format::Name) => {
                let records = reply.explanations.iter().map(record).collect();
                output::print(&Document::List("explanations", records), format)
            }
        }
    })
    .await
}

/// Adds what holds a volume's IO back, and returns whether a limit does. A failed measurement leaves the MDM's answer.
async fn add_bottlenecks(session: &Session, explanation: &mut Explanation) -> bool {
    let Some(name) = explanation.object.strip_prefix("volume ") else { return false };
    let found = bottleneck::measure(session, name).await.unwrap_or_else(|failure| {
        eprintln!("warning: the IO of volume {name} was not measured: {}", failure.without_remedy());
        bottleneck::Bottlenecks::default()
    });
    // A fault matters more than a figure.
    let at = if explanation.state == ObjectState::Ok.as_str() { 0 } else { explanation.causes.len() };
    explanation.causes.splice(at..at, found.causes.into_iter().map(|what| Cause { what, ..Cause::default() }));
    found.is_throttled
}

fn render_explanation(explanation: &Explanation, is_throttled: bool) -> String {
    let state = state_phrase(&explanation.state);
    let throttled = if is_throttled { ", and throttled" } else { "" };
    let mut text = format!("{} {}{throttled}\n", prose(&explanation.object), escape::line(&state));
    let mut shown = BTreeSet::new();
    for cause in &explanation.causes {
        let origin = if shown.insert(cause.revision) { origin(cause) } else { String::new() };
        text.push_str(&prose(&format!("  {}{origin}\n", escape::line(&cause.what))));
    }
    text
}

/// Formats the metadata revision, time and author of the change that caused a state, as far as they are known.
fn origin(cause: &Cause) -> String {
    match (cause.revision, cause.at_ms) {
        (0, _) => String::new(),
        (revision, 0) => format!(" [revision {revision}]"),
        (revision, at) => format!(" [revision {revision}, {}, {}]", format_time(at), cause.who),
    }
}

fn record(explanation: &Explanation) -> Record {
    let causes = explanation.causes.iter().map(|cause| {
        let known = |value: u64| Some(value).filter(|value| *value != 0);
        Value::Object(vec![
            ("what", Value::from(&cause.what)),
            ("revision", known(cause.revision).into()),
            ("at", known(cause.at_ms).map_or(Value::Null, Value::Time)),
            ("who", Value::from(&cause.who)),
        ])
    });
    Record::new(&explanation.object)
        .column("object", "OBJECT", &explanation.object)
        .column("state", "STATE", &explanation.state)
        .column("causes", "CAUSES", Value::List(causes.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_is_printed_once() {
        let cause = |what: &str, revision| Cause { what: what.into(), revision, ..Cause::default() };
        let causes = vec![cause("a", 7), cause("b", 7), cause("c", 0), cause("d", 9)];
        let explanation = Explanation { object: "volume db".into(), state: "ok".into(), causes };
        let expected = "volume db is ok, and throttled\n  a [revision 7]\n  b\n  c\n  d [revision 9]\n";
        assert_eq!(render_explanation(&explanation, true), expected);
    }
}
