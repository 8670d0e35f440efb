//! Console actions that configure and test alert notifications by webhook and e-mail. The settings are stored in the
//! console, not the cluster.

use std::collections::BTreeMap;

use super::{ActionError, ActionParams, definitions::NotificationVerb as Verb};
use crate::{
    notify::{Encryption, Format, Mail, NotificationChannel, Notifier},
    web::App,
};

/// Configures or tests a notification channel and returns the success message for the user.
pub(super) async fn perform(verb: Verb, app: &App, params: &ActionParams) -> Result<String, ActionError> {
    let notifier = &app.notifier;
    match verb {
        Verb::SetWebhook => {
            let set = notifier.webhook().await;
            let url = webhook_url(params, &set);
            let format = Some(params.raw("format").trim()).filter(|format| !format.is_empty());
            let format = format.map(str::parse).transpose().map_err(ActionError::InvalidValue)?;
            notifier.set_webhook(url, format).await.map_err(ActionError::InvalidValue)?;
            let message =
                if url.is_empty() { "The webhook is disabled." } else { "Alerts are now sent to the webhook." };
            Ok(message.to_owned())
        }
        Verb::SetEmail => {
            let set = notifier.mail().await;
            let mail = mail(&with_current_values(params, set.as_ref()), set.as_ref())?;
            notifier.set_email(mail.as_ref()).await.map_err(ActionError::InvalidValue)?;
            Ok(mail.map_or_else(
                || "E-mail alerts are disabled.".to_owned(),
                |mail| format!("Alerts are mailed to {}.", mail.recipients()),
            ))
        }
        Verb::TestWebhook => Ok(notifier.test(NotificationChannel::Webhook).await?),
        Verb::TestEmail => Ok(notifier.test(NotificationChannel::Email).await?),
    }
}

/// Values to prefill in the console's forms, by action path and field name.
pub(crate) type FormValues = BTreeMap<(&'static str, &'static str), String>;

/// Returns the current notification settings for prefilling forms, without the password.
pub(crate) async fn form_values(notifier: &Notifier) -> FormValues {
    let mail = notifier.mail().await;
    let mail = mail.iter().flat_map(Mail::form_values).map(|(field, value)| (("alerts/email", field), value));
    let format = notifier.webhook_format().await.map(Format::name).unwrap_or_default().to_owned();
    mail.chain([(("alerts/webhook", "url"), notifier.webhook().await), (("alerts/webhook", "format"), format)])
        .collect()
}

/// Returns the webhook URL to store. A request that gives only the format keeps the current URL, `set`.
fn webhook_url<'a>(params: &'a ActionParams, set: &'a str) -> &'a str {
    let is_named = |field| params.pairs().any(|(name, _)| name == field);
    if is_named("format") && !is_named("url") { set } else { params.raw("url").trim() }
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
            Err(ActionError::InvalidValue(why))
        });
    }
    let encryption = match params.text("encryption")?.as_str() {
        "starttls" => Encryption::StartTls,
        "tls" => Encryption::Tls,
        "none" => Encryption::None,
        other => {
            return Err(ActionError::InvalidValue(format!(
                "`encryption` must be `starttls`, `tls` or `none`, got “{other}”"
            )));
        }
    };
    let (server, user) = (params.text("server")?, params.raw("user").trim());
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
            let (from, to) = ("p@example.org", "a@example.org");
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
