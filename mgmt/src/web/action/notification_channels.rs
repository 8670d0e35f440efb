//! Console actions that configure and test alert notifications by webhook and e-mail.

use pflex_proto::pb::UserRole;

use super::{
    Action, ActionError, ActionParams, Call, Done, FieldKind, FormLocation, Prefill, Subject, field, optional,
};
use crate::{
    notify::{Encryption, Format, Mail, NotificationChannel},
    web::lists::List,
};

const PAGE: FormLocation = FormLocation::List(List::Alerts);
const ENCRYPTION: FieldKind = FieldKind::Choice(&[
    ("starttls", "STARTTLS, port 587"),
    ("tls", "TLS, port 465"),
    ("none", "none, for a mail server on this host"),
]);

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "alerts/webhook",
        PAGE,
        "Send alerts to a webhook",
        "Each alert is posted as JSON when it is raised and when it is resolved. An empty URL disables this.",
    )
    .admin()
    .fields(&[
        field("url", "Address", FieldKind::Optional).hint("https://…"),
        field("format", "Format", FieldKind::Optional)
            .hint("slack, google-chat, discord or json; detected from the URL if empty"),
    ])
    .prefill(|subject| Box::pin(present_webhook(subject)))
    .run(|call| Box::pin(set_webhook(call))),
    Action::new("alerts/test", PAGE, "Test the webhook", "Sends a test alert and shows the response.")
        .admin()
        .prefill(|subject| {
            Box::pin(async { Ok(Prefill::offered_if(!subject.app.notifier.webhook().await.is_empty())) })
        })
        .run(|call| Box::pin(test(call, NotificationChannel::Webhook))),
    Action::new(
        "alerts/email",
        PAGE,
        "Send alerts by e-mail",
        "Each alert is mailed when it is raised and when it is resolved. Clear all fields to disable this.",
    )
    .admin()
    .fields(&[
        field("server", "Mail server", FieldKind::Optional).hint("HOST:PORT"),
        optional("encryption", "Encryption", ENCRYPTION),
        field("from", "Sender address", FieldKind::Optional),
        field("to", "Recipients", FieldKind::Optional).hint("Separated by commas"),
        field("user", "SMTP user name", FieldKind::Optional).hint("If the mail server requires a login"),
        field("password", "SMTP password", FieldKind::Secret).hint("Unchanged if empty"),
        field("ehlo_name", "EHLO name", FieldKind::Optional).hint("If empty, this host's full name or its address"),
    ])
    .prefill(|subject| Box::pin(present_email(subject)))
    .run(|call| Box::pin(set_email(call))),
    Action::new("alerts/test-email", PAGE, "Test e-mail", "Sends a test message and shows the mail server's response.")
        .admin()
        .prefill(|subject| Box::pin(async { Ok(Prefill::offered_if(subject.app.notifier.mail().await.is_some())) }))
        .run(|call| Box::pin(test(call, NotificationChannel::Email))),
];

async fn present_webhook(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let notifier = &subject.app.notifier;
    let format = notifier.webhook_format().await.map(Format::as_str).unwrap_or_default();
    Ok(Prefill::default().value("url", notifier.webhook().await).value("format", format))
}

/// Returns the current e-mail settings, without the password.
async fn present_email(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let mail = subject.app.notifier.mail().await;
    Ok(Prefill { values: mail.iter().flat_map(Mail::form_values).collect(), ..Prefill::default() })
}

async fn set_webhook(call: Call<'_>) -> Result<Done, ActionError> {
    call.recheck_role(UserRole::Admin).await?;
    let set = call.app.notifier.webhook().await;
    let url = webhook_url(call.params, &set);
    let format = Some(call.params.raw("format").trim()).filter(|format| !format.is_empty());
    let format = format.map(str::parse).transpose().map_err(|why| ActionError::InvalidValue(why).at("format"))?;
    let change = call.app.notifier.set_webhook(url, format);
    let changed = call.app.sharing.change(NotificationChannel::Webhook, &call.viewer.name, change);
    let is_shared = changed.await.map_err(|why| ActionError::InvalidValue(why).at("url"))?;
    Ok(done(if url.is_empty() { "The webhook is disabled." } else { "Alerts are now sent to the webhook." }, is_shared))
}

async fn set_email(call: Call<'_>) -> Result<Done, ActionError> {
    call.recheck_role(UserRole::Admin).await?;
    let set = call.app.notifier.mail().await;
    let mail = mail(&with_current_values(call.params, set.as_ref()), set.as_ref())?;
    let change = call.app.notifier.set_email(mail.as_ref());
    let changed = call.app.sharing.change(NotificationChannel::Email, &call.viewer.name, change);
    let is_shared = changed.await.map_err(ActionError::InvalidValue)?;
    Ok(match mail {
        Some(mail) => done(&format!("Alerts are mailed to {}.", mail.recipients()), is_shared),
        None => done("E-mail alerts are disabled.", is_shared),
    })
}

fn done(what: &str, is_shared: bool) -> Done {
    Done::new(if is_shared { what.to_owned() } else { format!("{what} So far, only this console has that setting.") })
}

async fn test(call: Call<'_>, channel: NotificationChannel) -> Result<Done, ActionError> {
    call.recheck_role(UserRole::Admin).await?;
    Ok(Done::new(call.app.notifier.test(channel).await?))
}

/// Returns the webhook URL to store. A request that gives only the format keeps the current URL, `set`.
fn webhook_url<'a>(params: &'a ActionParams, set: &'a str) -> &'a str {
    if params.has("format") && !params.has("url") { set } else { params.raw("url").trim() }
}

/// Fills omitted fields from the current settings if the server is unchanged. An empty field does not count as omitted.
fn with_current_values(params: &ActionParams, set: Option<&Mail>) -> ActionParams {
    let is_change =
        ["server", "from", "to", "user", "password", "ehlo_name"].iter().any(|name| !params.raw(name).is_empty());
    let mut pairs: Vec<(String, String)> = vec![("encryption".to_owned(), Encryption::StartTls.as_str().to_owned())];
    if let Some(typed) = set.filter(|_| is_change).map(Mail::form_values)
        && typed.iter().any(|(name, value)| *name == "server" && ["", value].contains(&params.raw("server").trim()))
    {
        pairs.extend(typed.map(|(name, value)| (name.to_owned(), value)));
    }
    pairs.extend(params.pairs().map(|(name, value)| (name.to_owned(), value.to_owned())));
    pairs.into()
}

/// Parses the e-mail form; returns `None` if it is empty. `set` holds the current settings.
fn mail(params: &ActionParams, set: Option<&Mail>) -> Result<Option<Mail>, ActionError> {
    if params.raw("server").trim().is_empty() {
        // E-mail settings without a mail server but with other fields are a mistake, and must not disable e-mail
        // alerts.
        let other = ["from", "to", "user", "password"].into_iter().find(|name| !params.raw(name).trim().is_empty());
        return other.map_or(Ok(None), |other| {
            let why = format!("`server` is missing, but `{other}` is set; leave all fields empty to disable e-mail");
            Err(ActionError::worded("server", why, "give the mail server, or clear all fields to disable e-mail"))
        });
    }
    let encryption = match params.text("encryption")?.as_str() {
        "starttls" => Encryption::StartTls,
        "tls" => Encryption::Tls,
        "none" => Encryption::None,
        other => {
            return Err(ActionError::field(
                "encryption",
                format!("must be `starttls`, `tls` or `none`, got “{other}”"),
            ));
        }
    };
    let server = params.text("server")?;
    let user = params.raw("user").trim();
    // The SMTP password is not trimmed, because it may begin or end with spaces.
    let password = match params.raw("password") {
        "" => set.and_then(|set| set.password_for(&server, encryption, user)).unwrap_or_default(),
        password => password,
    };
    Mail::parse(&server, encryption, &params.text("from")?, &params.text("to")?, (user, password))
        .and_then(|mail| mail.with_ehlo_name(params.raw("ehlo_name").trim()))
        .map(Some)
        .map_err(ActionError::InvalidValue)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_change_of_the_recipients_keeps_the_login_and_another_server_does_not() {
        let change = |set: Option<&Mail>, value| {
            mail(&with_current_values(&ActionParams::from_json(value).unwrap(), set), set).unwrap()
        };
        let all = |to: &str| {
            json!({"server": "mail.example.org:465", "encryption": "tls", "from": "p@example.org", "to": to,
                   "user": "me", "password": "secret"})
        };
        let set = change(None, all("a@example.org"));
        assert_eq!(change(set.as_ref(), json!({"to": "b@example.org"})), change(None, all("b@example.org")));
        assert!(change(set.as_ref(), json!({"ehlo_name": "host.example.org"})).is_some());
        let other = json!({"server": "other.example.org:587", "from": "p@example.org", "to": "a@example.org"});
        assert_eq!(change(set.as_ref(), other.clone()), change(None, other));
        assert_eq!(change(set.as_ref(), json!({"encryption": "tls"})), None, "without addresses nothing is mailed");
    }

    #[test]
    fn a_change_of_the_format_keeps_the_webhook() {
        let url = |value| webhook_url(&ActionParams::from_json(value).unwrap(), "https://example.org").to_owned();
        assert_eq!(url(json!({"format": "slack"})), "https://example.org");
        assert_eq!([url(json!({"format": "slack", "url": ""})), url(json!({}))], ["", ""]);
    }

    #[test]
    fn a_partial_form_is_an_error_and_a_password_is_not_sent_to_another_server() {
        let params = |value| ActionParams::from_json(value).unwrap();
        assert_eq!(mail(&params(json!({"encryption": "tls"})), None).unwrap(), None);
        let half = mail(&params(json!({"encryption": "tls", "to": "a@example.org"})), None).unwrap_err().to_string();
        assert!(half.contains("`server` is missing, but `to`"), "{half}");
        let form = |server: &str, password: &str| {
            let from = "p@example.org";
            let to = "a@example.org";
            params(
                json!({"server": server, "encryption": "tls", "from": from, "to": to, "user": "me", "password": password}),
            )
        };
        let set = mail(&form("mail.example.org:465", "secret"), None).unwrap();
        assert!(!format!("{:?}", set.as_ref().unwrap().form_values()).contains("secret"));
        assert_eq!(mail(&form("mail.example.org:465", ""), set.as_ref()).unwrap(), set);
        assert!(mail(&form("other.example.org:465", ""), set.as_ref()).is_err());
    }
}
