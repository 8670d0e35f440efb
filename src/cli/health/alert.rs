//! `pflex alert`: lists and acknowledges alerts, and configures their notification channels. The console raises and
//! stores alerts; the MDMs are not involved.

use clap::{Subcommand, ValueEnum};
use serde_json::{Value as Json, json};

use crate::{
    base::{
        error::{Exit, Failure},
        text_file,
    },
    cli::{
        Target,
        env::CommandEnv,
        shared::{console::Console, view::ViewArgs},
    },
    output::{Document, Record},
    terminal::password::PasswordArgs,
};

const LIST: &str = "list alerts";

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Console URL: https://HOST, or http:// on this host [variable: PFLEX_CONSOLE, without --mdm and --context;
    /// default: that of the context, or of `pflex up` on this host].
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) console: Option<String>,
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// List open alerts, newest first.
    #[command(after_help = "Example:\n  pflex alert list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show an open or resolved alert.
    #[command(after_help = "Example:\n  pflex alert show 17")]
    Show {
        id: u64,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Acknowledge alerts, so that others see they are being handled. An alert reopens if it becomes critical.
    #[command(visible_alias = "ack", after_help = "Example:\n  pflex alert acknowledge 17")]
    Acknowledge {
        #[arg(required = true, value_name = "ID")]
        ids: Vec<u64>,
    },
    /// List open and resolved alerts, newest first.
    #[command(after_help = "Example:\n  pflex alert history --limit 20")]
    History {
        /// Maximum number of alerts to list.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// List the notification channels, without their secrets, and the console's last failed delivery on each. Requires
    /// the admin role.
    #[command(after_help = "Example:\n  pflex alert channels")]
    Channels {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Send a test notification on each configured channel and print the result.
    #[command(after_help = "Example:\n  pflex alert test")]
    Test,
    /// Post each alert to a webhook when it is raised and when it is resolved. Requires the admin role.
    #[command(after_help = "Examples:\n  pflex alert webhook https://chat.example.org/hooks/storage\n  \
        pflex alert webhook --off")]
    Webhook {
        /// The webhook URL. A chat service's URL is a secret: `file:PATH` reads it from a file, `-` from stdin.
        #[arg(required_unless_present = "off", value_name = "URL")]
        url: Option<String>,
        /// Payload format [default: slack, google-chat or discord for URLs of those services, otherwise json].
        #[arg(long, conflicts_with = "off", value_parser = ["slack", "google-chat", "discord", "json"])]
        format: Option<String>,
        /// Disable the webhook.
        #[arg(long, conflicts_with = "url")]
        off: bool,
    },
    /// Send an e-mail when an alert is raised and when it is resolved. Requires the admin role.
    #[command(after_help = "Examples:\n  pflex alert email --server mail.example.org:587 --from pflex@example.org \
        --to alice@example.org,bob@example.org\n  \
        pflex alert email --server mail.example.org:465 --encryption tls --from pflex@example.org \
        --to alice@example.org --user pflex --password-stdin\n  \
        pflex alert email --off")]
    Email(Mail),
}

/// SMTP settings. If the server is unchanged, omitted options keep their values.
#[derive(clap::Args, Debug)]
pub(crate) struct Mail {
    /// The SMTP server.
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "off")]
    server: Option<String>,
    /// Encryption of the SMTP connection [default for a new server: starttls].
    #[arg(long, value_enum)]
    encryption: Option<Encryption>,
    /// Sender address.
    #[arg(long, value_name = "ADDRESS", required_unless_present = "off")]
    from: Option<String>,
    /// Recipient addresses.
    #[arg(long, value_name = "ADDRESS,...", required_unless_present = "off")]
    to: Option<String>,
    /// SMTP user name; '' for no authentication. Prompts for the password; an empty password keeps the stored one.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    password: PasswordArgs,
    /// Host name to send in EHLO [default: the fully qualified name of the console's host, otherwise its address].
    #[arg(long, value_name = "NAME")]
    ehlo_name: Option<String>,
    /// Disable e-mail notifications.
    #[arg(long, conflicts_with_all = ["server", "from", "to", "user", "ehlo_name"])]
    off: bool,
}

pflex_proto::spelled! {
    /// An SMTP encryption mode, with its name in the web console's API.
    #[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
    enum Encryption {
        /// Upgrade the SMTP connection with STARTTLS; usually port 587.
        Starttls = "starttls",
        /// Connect to the SMTP server with TLS; usually port 465.
        Tls = "tls",
        /// No encryption; for an SMTP server on the console's own host.
        None = "none",
    }
}

impl Mail {
    /// Builds the SMTP settings request for the web console's API, prompting for the password if a user is given.
    fn to_json(&self) -> Result<Json, Failure> {
        let password = match (&self.user, &self.server) {
            (Some(user), Some(server)) if !user.is_empty() => self.password.read(&format!("{user} at {server}"))?,
            _ => String::new(),
        };
        let fields = [
            ("server", self.server.as_deref()),
            ("encryption", self.encryption.map(Encryption::as_str)),
            ("from", self.from.as_deref()),
            ("to", self.to.as_deref()),
            ("user", self.user.as_deref()),
            ("password", Some(password.as_str())),
            ("ehlo_name", self.ehlo_name.as_deref()),
        ];
        Ok(fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
    }
}

pub(crate) async fn run(verb: Verb, console: Option<String>, env: &CommandEnv) -> Result<(), Failure> {
    let console = Console::resolve(env.session()?, console, &env.target)?;
    match verb {
        Verb::List { view } => {
            let open = async || {
                Ok(Document::List("open alerts", records(fetch_alerts(&console).await?.iter().filter(is_open))))
            };
            view.show(env, open).await
        }
        Verb::Show { id, view } => {
            view.show(env, async || Ok(Document::One(record(&find_alert(&fetch_alerts(&console).await?, id)?)))).await
        }
        Verb::History { limit, view } => {
            let history = async || {
                Ok(Document::List("alerts", records(fetch_alerts(&console).await?.iter().take(limit as usize))))
            };
            view.show(env, history).await
        }
        Verb::Acknowledge { ids } => {
            let all_alerts = fetch_alerts(&console).await?;
            // Check every alert id first, so that one bad id does not leave only some of the alerts acknowledged.
            for id in &ids {
                if !is_open(&&find_alert(&all_alerts, *id)?) {
                    return Err(Failure::new(
                        Exit::Conflict,
                        format!("cannot acknowledge alert {id}: it is already resolved"),
                    ));
                }
            }
            for id in ids {
                console.post(&format!("acknowledge alert {id}"), "alerts/acknowledge", &json!({"alert": id})).await?;
                eprintln!("acknowledged alert {id}");
            }
            Ok(())
        }
        Verb::Channels { view } => {
            let channels = async || {
                let channels = fetch_list(&console, "list notification channels", "alerts/channels").await?;
                Ok(Document::List("notification channels", channels.iter().map(channel_record).collect()))
            };
            view.show(env, channels).await
        }
        Verb::Test => send_test_notifications(&console).await,
        Verb::Webhook { url, format, off: _ } => {
            let given = url.unwrap_or_default();
            let url = text_file::secret(&given)?;
            if url.is_empty() && !given.trim().is_empty() {
                return Err(Failure::new(
                    Exit::Usage,
                    format!("set the webhook: `{given}` has no URL to send alerts to"),
                )
                .remedy("to disable the webhook, use --off"));
            }
            let mut values = json!({"url": url});
            if let Some(format) = format {
                values["format"] = json!(format);
            }
            print_result(&console.post("set the webhook", "alerts/webhook", &values).await?);
            Ok(())
        }
        Verb::Email(mail) => {
            print_result(&console.post("set up e-mail for alerts", "alerts/email", &mail.to_json()?).await?);
            Ok(())
        }
    }
}

/// Prints the sentence in which the web console's reply says what it did.
fn print_result(answer: &Json) {
    eprintln!("{}", answer["done"].as_str().unwrap_or_default());
}

/// Tests each configured notification channel. Fails if a test fails or no channel is configured.
async fn send_test_notifications(console: &Console) -> Result<(), Failure> {
    let mut was_sent = false;
    let mut failed = None;
    for (what, path) in [("test the webhook", "alerts/test"), ("test e-mail", "alerts/test-email")] {
        match console.post(what, path, &json!({})).await {
            Ok(reply) => {
                was_sent = true;
                print_result(&reply);
            }
            Err(failure) if failure.exit() == Exit::Conflict => {}
            // Remember that this test notification failed, but still test the other channel (webhook or e-mail).
            Err(failure) => failed = failed.or(Some(failure)),
        }
    }
    match failed {
        Some(failure) => Err(failure),
        None if was_sent => Ok(()),
        None => Err(Failure::new(Exit::Conflict, "no notification channel is configured for alerts")
            .remedy("configure one with `pflex alert webhook` or `pflex alert email`")),
    }
}

async fn fetch_alerts(console: &Console) -> Result<Vec<Json>, Failure> {
    fetch_list(console, LIST, "alerts").await
}

async fn fetch_list(console: &Console, what: &str, path: &str) -> Result<Vec<Json>, Failure> {
    let Json::Array(rows) = console.get(what, path).await? else {
        return Err(Failure::new(
            Exit::Failed,
            format!("{what}: unexpected reply; the console runs a different version than this command"),
        ));
    };
    Ok(rows)
}

fn find_alert(alerts: &[Json], id: u64) -> Result<Json, Failure> {
    let found = alerts.iter().find(|alert| alert["id"] == id).cloned();
    found.ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("alert {id} does not exist"))
            .remedy("list alerts with `pflex alert history`")
    })
}

fn is_open(alert: &&Json) -> bool {
    alert["state"] != "resolved"
}

fn records<'a>(alerts: impl Iterator<Item = &'a Json>) -> Vec<Record> {
    alerts.map(record).collect()
}

/// The output row of an alert, with the same keys as in the web console's API.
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

fn channel_record(channel: &Json) -> Record {
    let text = |key: &str| channel[key].as_str().map(ToOwned::to_owned);
    Record::new(text("name").unwrap_or_default())
        .column("name", "NAME", text("name"))
        .column("destination", "DESTINATION", text("destination"))
        .column("format", "FORMAT", text("format"))
        .column("failed_at", "FAILED", text("failed_at"))
        .column("failure", "FAILURE", text("failure"))
}
