//! `pflex alert`: what is wrong, who looks after it, and what was wrong before. The console finds and keeps alerts; the MDMs
//! know nothing of them.

use clap::{Subcommand, ValueEnum};
use serde_json::{Value as Json, json};

use super::{Target, Tool, view::ViewArgs};
use crate::{
    console::Console,
    error::{Exit, Failure},
    output::{Document, Record},
    password::PasswordArgs,
    text_file,
};

const LIST: &str = "list alerts";

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) target: Target,
    /// Where the console is: https://HOST, or http:// on this host [variable: PFLEX_CONSOLE, without --mdm and --context;
    /// default: that of the context, or of `pflex up` on this host].
    #[arg(long, global = true, value_name = "URL")]
    pub(super) console: Option<String>,
    #[command(subcommand)]
    pub(super) verb: Verb,
}

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// List what is wrong now, the newest first.
    #[command(after_help = "Example:\n  pflex alert list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show one, open or not.
    #[command(after_help = "Example:\n  pflex alert show 17")]
    Show {
        id: u64,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Say that you look after some: others see it. One that becomes critical is open again.
    #[command(visible_alias = "ack", after_help = "Example:\n  pflex alert acknowledge 17")]
    Acknowledge {
        #[arg(required = true, value_name = "ID")]
        ids: Vec<u64>,
    },
    /// List also what is over, the newest first.
    #[command(after_help = "Example:\n  pflex alert history --limit 20")]
    History {
        /// How many at most.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Send a test to whoever is told of alerts, and say what was answered.
    #[command(after_help = "Example:\n  pflex alert test")]
    Test,
    /// Post each alert to an address, as JSON, when it is raised and when it is resolved. For administrators.
    #[command(after_help = "Examples:\n  pflex alert webhook https://chat.example.org/hooks/storage\n  \
        pflex alert webhook --off")]
    Webhook {
        /// Where to, from now on. A chat service's URL is a secret: `file:PATH` reads it from a file, `-` from stdin.
        #[arg(required_unless_present = "off", value_name = "URL")]
        url: Option<String>,
        /// What the receiver expects [default: that of Slack, Google Chat or Discord for their URLs, else json].
        #[arg(long, conflicts_with = "off", value_parser = ["slack", "google-chat", "discord", "json"])]
        format: Option<String>,
        /// Post them nowhere.
        #[arg(long, conflicts_with = "url")]
        off: bool,
    },
    /// Mail each alert when it is raised and when it is resolved. For administrators.
    #[command(after_help = "Examples:\n  pflex alert email --server mail.example.org:587 --from pflex@example.org \
        --to alice@example.org,bob@example.org\n  \
        pflex alert email --server mail.example.org:465 --encryption tls --from pflex@example.org \
        --to alice@example.org --user pflex --password-stdin\n  \
        pflex alert email --off")]
    Email(Mail),
}

/// By which server, from whom, to whom. With the same server as before, what is not given stays.
#[derive(clap::Args, Debug)]
pub(super) struct Mail {
    /// The mail server.
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "off")]
    server: Option<String>,
    /// How the server is spoken to [default for a new server: starttls].
    #[arg(long, value_enum)]
    encryption: Option<Encryption>,
    /// Whom the mails are from.
    #[arg(long, value_name = "ADDRESS", required_unless_present = "off")]
    from: Option<String>,
    /// Who gets them.
    #[arg(long, value_name = "ADDRESS,...", required_unless_present = "off")]
    to: Option<String>,
    /// The name at the server, if it asks for one; '' for none. Its password is asked for; an empty one keeps that which is set.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    password: PasswordArgs,
    /// The name to greet the server with [default: the full name of the console's host, or else its address].
    #[arg(long, value_name = "NAME")]
    ehlo_name: Option<String>,
    /// Mail none.
    #[arg(long, conflicts_with_all = ["server", "from", "to", "user", "ehlo_name"])]
    off: bool,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Encryption {
    /// Usually port 587.
    Starttls,
    /// Usually port 465.
    Tls,
    /// For a server on the console's own host.
    None,
}

impl Encryption {
    /// As the console's API has it.
    const fn word(self) -> &'static str {
        match self {
            Self::Starttls => "starttls",
            Self::Tls => "tls",
            Self::None => "none",
        }
    }
}

impl Mail {
    /// As the console's API takes it.
    fn values(&self) -> Result<Json, Failure> {
        let password = match (&self.user, &self.server) {
            (Some(user), Some(server)) if !user.is_empty() => self.password.ask(&format!("{user} at {server}"))?,
            _ => String::new(),
        };
        let fields = [
            ("server", self.server.as_deref()),
            ("encryption", self.encryption.map(Encryption::word)),
            ("from", self.from.as_deref()),
            ("to", self.to.as_deref()),
            ("user", self.user.as_deref()),
            ("password", Some(password.as_str())),
            ("ehlo_name", self.ehlo_name.as_deref()),
        ];
        Ok(fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
    }
}

pub(super) async fn run(verb: Verb, console: Option<String>, tool: &Tool) -> Result<(), Failure> {
    let console = Console::of(tool.session()?, console, &tool.target)?;
    match verb {
        Verb::List { view } => {
            let open =
                async || Ok(Document::List("open alerts", records(alerts(&console).await?.iter().filter(is_open))));
            view.show(tool, open).await
        }
        Verb::Show { id, view } => {
            view.show(tool, async || Ok(Document::One(record(&one(&alerts(&console).await?, id)?)))).await
        }
        Verb::History { limit, view } => {
            let history =
                async || Ok(Document::List("alerts", records(alerts(&console).await?.iter().take(limit as usize))));
            view.show(tool, history).await
        }
        Verb::Acknowledge { ids } => {
            let known = alerts(&console).await?;
            // All or none, as far as that can be known before.
            for id in &ids {
                if !is_open(&&one(&known, *id)?) {
                    return Err(Failure::new(
                        Exit::Conflict,
                        format!("alert {id} is over; there is nothing to look after"),
                    ));
                }
            }
            for id in ids {
                console.post(&format!("acknowledge alert {id}"), "alerts/acknowledge", &json!({"alert": id})).await?;
                eprintln!("you look after alert {id}");
            }
            Ok(())
        }
        Verb::Test => test(&console).await,
        Verb::Webhook { url, format, off: _ } => {
            let given = url.unwrap_or_default();
            let url = text_file::secret(&given)?;
            if url.is_empty() && !given.trim().is_empty() {
                return Err(Failure::new(Exit::Usage, format!("set the webhook: `{given}` has no URL"))
                    .remedy("to post alerts nowhere, give --off"));
            }
            let mut values = json!({"url": url});
            if let Some(format) = format {
                values["format"] = json!(format);
            }
            say(&console.post("set the webhook", "alerts/webhook", &values).await?);
            Ok(())
        }
        Verb::Email(mail) => {
            let (what, mut values) = ("set e-mail", mail.values()?);
            let answer = match console.post(what, "alerts/email", &values).await {
                // The console of release 0.3.0 has no default.
                Err(failure) if failure.to_string().contains("`encryption` is missing") => {
                    values["encryption"] = json!(Encryption::Starttls.word());
                    console.post(what, "alerts/email", &values).await
                }
                answer => answer,
            };
            say(&answer?);
            Ok(())
        }
    }
}

/// What the console did, in its words.
fn say(answer: &Json) {
    eprintln!("{}", answer["done"].as_str().unwrap_or_default());
}

/// Each way that is set; one that is not is no failure, and none at all is.
async fn test(console: &Console) -> Result<(), Failure> {
    let (mut is_told, mut failed) = (false, None);
    for (what, path) in [("test the webhook", "alerts/test"), ("test e-mail", "alerts/test-email")] {
        match console.post(what, path, &json!({})).await {
            Ok(said) => {
                is_told = true;
                say(&said);
            }
            Err(failure) if failure.exit() == Exit::Conflict => {}
            // The other way is tried all the same.
            Err(failure) => failed = failed.or(Some(failure)),
        }
    }
    match failed {
        Some(failure) => Err(failure),
        None if is_told => Ok(()),
        None => Err(Failure::new(Exit::Conflict, "nobody is told of alerts")
            .remedy("`pflex alert webhook` and `pflex alert email` set who is")),
    }
}

async fn alerts(console: &Console) -> Result<Vec<Json>, Failure> {
    let answer = console.get(LIST, "alerts").await?;
    let Json::Array(alerts) = answer else {
        return Err(Failure::new(Exit::Failed, format!("{LIST}: the console is of another version than this command")));
    };
    Ok(alerts)
}

fn one(alerts: &[Json], id: u64) -> Result<Json, Failure> {
    let found = alerts.iter().find(|alert| alert["id"] == id).cloned();
    found.ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no alert {id}, or no longer"))
            .remedy("`pflex alert history` shows them")
    })
}

fn is_open(alert: &&Json) -> bool {
    alert["state"] != "resolved"
}

fn records<'a>(alerts: impl Iterator<Item = &'a Json>) -> Vec<Record> {
    alerts.map(record).collect()
}

/// The keys are those of the console's API.
fn record(alert: &Json) -> Record {
    let text = |key: &str| alert[key].as_str().map(ToOwned::to_owned);
    let id = alert["id"].as_u64().unwrap_or_default();
    Record::new(id)
        .column("id", "ID", id)
        .column("severity", "SEVERITY", text("severity"))
        .column("state", "STATE", text("state"))
        .column("raised_at", "RAISED", text("raised_at"))
        .column("object", "OBJECT", text("object"))
        .column("text", "WHAT", text("text"))
        .detail("rule", "RULE", text("rule"))
        .detail("acknowledged_by", "ACKNOWLEDGED BY", text("acknowledged_by").filter(|who| !who.is_empty()))
        .detail("resolved_at", "RESOLVED", text("resolved_at"))
}
