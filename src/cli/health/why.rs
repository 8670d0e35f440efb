//! `pflex why`: explains which rule, fault or limit put an object in its state, and at which revision.

use pflex_admin::mdm_read;
use pflex_common::display::{escape, names::without_repeated_kind, state_phrase};
use pflex_proto::pb::{Cause, Explanation, WhyRequest};

use crate::{
    base::{error::Failure, units::format_time},
    cli::{Target, env::CommandEnv, shared::view::ViewArgs},
    output::{self, Document, Format, Record, Value},
};

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  pflex why cluster\n  pflex why volume demo\n  pflex why pg 1.17\n  \
                        pflex why backup target nas")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    /// The object to explain: `cluster`, a kind and a name (`volume db`, `device 3`, `pg 1.17`), or just a name.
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
        let reply = mdm_read!(session, &what, fresh, Insight.why(request))?;
        match env.format(Format::Table) {
            // The explanations of `pflex why` are sentences, so they are printed as text instead of a table.
            Format::Table | Format::Wide => {
                output::write_out(&reply.explanations.iter().map(render_explanation).collect::<Vec<_>>().join("\n"))
            }
            format @ (Format::Json | Format::Yaml | Format::Csv | Format::Name) => {
                let records = reply.explanations.iter().map(record).collect();
                output::print(&Document::List("explanations", records), format)
            }
        }
    })
    .await
}

fn render_explanation(explanation: &Explanation) -> String {
    let object = without_repeated_kind(&explanation.object);
    let mut text = format!("{object} {}\n", escape::line(&state_phrase(&explanation.state)));
    for cause in &explanation.causes {
        text.push_str(&without_repeated_kind(&format!("  {}{}\n", escape::line(&cause.what), origin(cause))));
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
