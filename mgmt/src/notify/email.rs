//! E-mail notifications, one message per recipient. User input, such as a pool name, appears only as subject and body
//! text, and can neither inject a header nor end the message.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use lettre::{
    Address, AsyncSmtpTransport, AsyncTransport as _, Message, Tokio1Executor,
    message::{Mailbox, header::ContentType},
    transport::smtp::{
        authentication::Credentials,
        client::{Certificate, CertificateStore, Tls, TlsParameters},
        extension::ClientId,
    },
};
use pflex_common::net::Endpoint;
use serde::{Deserialize, Serialize};

use super::{DELIVERY_TIMEOUT, DeliveryError, Notification, smtp_ehlo_hostname};
use crate::{formatting, http_client::CaCertificate};

/// Maximum recipients of alert e-mails, each of which gets its own message; use a mailing list for more.
const MAX_RECIPIENTS: usize = 32;
/// Concurrent SMTP connections for one alert; servers limit connections per host.
const MAX_CONNECTIONS: usize = 4;
/// Maximum subject length: mail clients show no more, and the body has the full text.
const MAX_SUBJECT_CHARS: usize = 150;

pflex_proto::spelled! {
    /// Transport security of the SMTP connection. Users write these words.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub(crate) enum Encryption {
        /// Connect to the SMTP server in plain text, then require STARTTLS. Port 587.
        StartTls = "starttls",
        /// Connect to the SMTP server with TLS from the start. Port 465.
        Tls = "tls",
        None = "none",
    }
}

/// The settings for sending alerts by e-mail: SMTP server, sender and recipients.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Mail {
    server: Endpoint,
    encryption: Encryption,
    from: Address,
    to: Vec<Address>,
    /// SMTP credentials, if the server requires them.
    login: Option<Login>,
    /// The host name sent in the SMTP EHLO command; overrides [`smtp_ehlo_hostname::default_name`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ehlo_name: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Login {
    user: String,
    password: String,
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} with a password", self.user)
    }
}

impl Mail {
    /// Validates e-mail settings entered by a user. `login` is the SMTP user name and password, both empty for no
    /// authentication.
    pub(crate) fn parse(
        server: &str,
        encryption: Encryption,
        from: &str,
        to: &str,
        login: (&str, &str),
    ) -> Result<Self, String> {
        let address = |text: &str| {
            text.trim().parse::<Address>().map_err(|error| format!("“{text}” is not a valid e-mail address: {error}"))
        };
        let server: Endpoint = server.parse().map_err(|error| format!("invalid mail server: {error}"))?;
        let to: Vec<_> = to.split(',').filter(|one| !one.trim().is_empty()).map(address).collect::<Result<_, _>>()?;
        if to.is_empty() || to.len() > MAX_RECIPIENTS {
            return Err(format!("give 1 to {MAX_RECIPIENTS} recipients, separated by commas"));
        }
        let login = match login {
            ("", "") => None,
            ("", _) | (_, "") => return Err("give both the SMTP user name and the password, or neither".to_owned()),
            (user, password) => Some(Login { user: user.to_owned(), password: password.to_owned() }),
        };
        if login.is_some() && encryption == Encryption::None && !server.is_local() {
            return Err("the SMTP password would be sent unencrypted; choose STARTTLS or TLS".to_owned());
        }
        Ok(Self { server, encryption, from: address(from)?, to, login, ehlo_name: None })
    }

    /// Sets the host name sent in EHLO; empty for the default.
    pub(crate) fn with_ehlo_name(self, name: &str) -> Result<Self, String> {
        if !name.is_empty() && !smtp_ehlo_hostname::is_qualified(name) {
            return Err(format!("the EHLO name “{name}” is not fully qualified; write it like node1.example.org"));
        }
        Ok(Self { ehlo_name: (!name.is_empty()).then(|| name.to_owned()), ..self })
    }

    /// Serializes the e-mail settings for the console's database. They include the SMTP password; only the file's owner
    /// can read it.
    pub(crate) fn to_setting(&self) -> String {
        serde_json::to_string(self).expect("the settings serialize to JSON")
    }

    pub(crate) fn from_setting(setting: &str) -> Option<Self> {
        serde_json::from_str(setting).ok()
    }

    pub(crate) fn recipients(&self) -> String {
        self.to.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    /// Returns the recipients and the server, for display.
    pub(super) fn destination(&self) -> String {
        format!("{} through {}", self.recipients(), self.server)
    }

    /// Returns the e-mail settings for prefilling the console's form; never the password.
    pub(crate) fn form_values(&self) -> [(&'static str, String); 6] {
        let user = self.login.as_ref().map(|login| login.user.clone());
        [
            ("server", self.server.to_string()),
            ("encryption", self.encryption.as_str().to_owned()),
            ("from", self.from.to_string()),
            ("to", self.recipients()),
            ("user", user.unwrap_or_default()),
            ("ehlo_name", self.ehlo_name.clone().unwrap_or_default()),
        ]
    }

    /// Returns the stored SMTP password only if mail server, encryption and user are unchanged, so that it is never
    /// sent elsewhere.
    pub(crate) fn password_for(&self, server: &str, encryption: Encryption, user: &str) -> Option<&str> {
        let is_same = self.server.to_string() == server && self.encryption == encryption;
        self.login.as_ref().filter(|login| is_same && login.user == user).map(|login| login.password.as_str())
    }

    async fn transport(
        &self,
        ca_certificates: &[CaCertificate],
    ) -> Result<AsyncSmtpTransport<Tokio1Executor>, lettre::transport::smtp::Error> {
        let host = self.server.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        let tls = |domain: String| {
            let known = ca_certificates.iter().filter_map(|one| Certificate::from_der(one.der().to_vec()).ok());
            let trusting = TlsParameters::builder(domain).certificate_store(CertificateStore::None);
            known.fold(trusting, |trusting, one| trusting.add_root_certificate(one)).build()
        };
        let tls = match self.encryption {
            Encryption::StartTls => Tls::Required(tls(host.clone())?),
            Encryption::Tls => Tls::Wrapper(tls(host.clone())?),
            Encryption::None => Tls::None,
        };
        let ehlo_name = match &self.ehlo_name {
            Some(name) => ClientId::Domain(name.clone()),
            None => smtp_ehlo_hostname::default_name(&host, self.server.port()).await,
        };
        let transport = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(host).port(self.server.port()).tls(tls);
        let transport = transport.hello_name(ehlo_name).timeout(Some(DELIVERY_TIMEOUT));
        Ok(match &self.login {
            Some(login) => transport.credentials(Credentials::new(login.user.clone(), login.password.clone())).build(),
            None => transport.build(),
        })
    }

    fn message(&self, notification: &Notification, to: &Address) -> Result<Message, lettre::error::Error> {
        let line = notification.headline();
        // An e-mail subject must be one line, even if the alert names an object with line breaks.
        let subject: String =
            line.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_SUBJECT_CHARS).collect();
        let mut text = format!("{line}\n");
        if let Some(alert) = &notification.alert {
            text += &format!("\nRaised at {}.", formatting::time(alert.raised_at_ms));
            if let Some(resolved_at_ms) = alert.resolved_at_ms {
                text += &format!("\nResolved at {}.", formatting::time(resolved_at_ms));
            }
            text += &format!(
                "\nAlert {} of the console {}, rule {}.\n",
                alert.id,
                notification.console,
                alert.finding.rule.word()
            );
        }
        let message = Message::builder().from(Mailbox::new(Some("pflex".to_owned()), self.from.clone())).date_now();
        let message = message.to(Mailbox::new(None, to.clone()));
        // The default message id has the short host name, which spam filters penalize.
        let id = format!("<{:032x}@{}>", rand::random::<u128>(), self.from.domain());
        message.message_id(Some(id)).subject(subject).header(ContentType::TEXT_PLAIN).body(text)
    }
}

/// The results of e-mailing one alert notification, by recipient.
pub(super) type Outcomes = HashMap<Address, Result<(), DeliveryError>>;

/// Sends one message per recipient, so that a rejected recipient does not affect the others. Skips recipients that an
/// earlier attempt reached or that failed permanently. Returns a summary of the result.
pub(super) async fn send(
    mail: &Mail,
    ca_certificates: &[CaCertificate],
    notification: &Notification,
    outcomes: &mut Outcomes,
) -> Result<String, DeliveryError> {
    let unusable = |error| DeliveryError {
        why: format!("the mail server {} cannot be used: {error}", mail.server),
        is_retryable: false,
    };
    let transport = &mail.transport(ca_certificates).await.map_err(unusable)?;
    let is_open = |to: &Address| outcomes.get(to).is_none_or(|outcome| matches!(outcome, Err(why) if why.is_retryable));
    let open: HashSet<_> = mail.to.iter().filter(|to| is_open(to)).cloned().collect();
    let sending = open.into_iter().map(|to| async move {
        let outcome = send_to(mail, transport, &to, notification).await;
        (to, outcome)
    });
    let sent: Vec<_> = stream::iter(sending).buffer_unordered(MAX_CONNECTIONS).collect().await;
    outcomes.extend(sent);

    let refused = mail.to.iter().filter_map(|to| Some((to, outcomes.get(to)?.as_ref().err()?)));
    let mut reasons = BTreeMap::<&str, BTreeSet<String>>::new();
    let mut is_retryable = false;
    for (to, failure) in refused {
        reasons.entry(&failure.why).or_default().insert(to.to_string());
        is_retryable |= failure.is_retryable;
    }
    if reasons.is_empty() {
        return Ok(format!("The mail server accepted the message for {}.", mail.recipients()));
    }
    let said = |(why, to): (&str, BTreeSet<String>)| format!("for {}: {why}", Vec::from_iter(to).join(", "));
    let why = reasons.into_iter().map(said).collect::<Vec<_>>().join("; ");
    Err(DeliveryError {
        why: format!("the mail server {} did not accept the message {why}", mail.server),
        is_retryable,
    })
}

async fn send_to(
    mail: &Mail,
    transport: &AsyncSmtpTransport<Tokio1Executor>,
    to: &Address,
    notification: &Notification,
) -> Result<(), DeliveryError> {
    let message = mail
        .message(notification, to)
        .map_err(|error| DeliveryError { why: error.to_string(), is_retryable: false })?;
    // Each SMTP step has its own timeout; the whole session gets three times that.
    let whole = Duration::from_secs(3 * DELIVERY_TIMEOUT.as_secs());
    match tokio::time::timeout(whole, transport.send(message)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(DeliveryError { why: error_chain(&error), is_retryable: !error.is_permanent() }),
        Err(_) => Err(DeliveryError { why: "timed out".to_owned(), is_retryable: true }),
    }
}

/// Formats an SMTP error with its sources, which contain the mail server's reply.
fn error_chain(error: &dyn std::error::Error) -> String {
    let sources = std::iter::successors(error.source(), |error| error.source());
    sources.fold(error.to_string(), |text, cause| {
        let cause = cause.to_string();
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use tokio::{
        io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufStream},
        net::TcpListener,
        sync::mpsc,
    };
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::{
        alert::AlertChange,
        notify::{MAX_IN_FLIGHT, NotificationChannel, Notifier, tests::sample_notification},
        store::Store,
    };

    fn mail(server: &str, encryption: Encryption, to: &str) -> Result<Mail, String> {
        Mail::parse(server, encryption, "pflex@example.org", to, ("", ""))
    }

    /// Serves one SMTP session, answering each recipient with `answer_to`. Returns recipient and message.
    async fn serve_smtp(
        stream: impl AsyncRead + AsyncWrite + Unpin,
        answer_to: impl Fn(&str) -> &'static str,
    ) -> (String, String) {
        let mut stream = BufStream::new(stream);
        let mut recipient = String::new();
        let mut message = String::new();
        let mut answer = "220 here".to_owned();
        loop {
            stream.write_all(format!("{answer}\r\n").as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            let mut line = String::new();
            if stream.read_line(&mut line).await.unwrap() == 0 {
                return (recipient, message);
            }
            answer = match line.split([' ', ':', '\r']).next().unwrap_or_default() {
                "RCPT" => {
                    recipient += line.trim_end().trim_start_matches("RCPT TO:");
                    answer_to(&recipient).to_owned()
                }
                "DATA" => {
                    stream.write_all(b"354 go on\r\n").await.unwrap();
                    stream.flush().await.unwrap();
                    while !message.ends_with("\r\n.\r\n") {
                        stream.read_line(&mut message).await.unwrap();
                    }
                    "250 taken".to_owned()
                }
                "QUIT" => "221 bye".to_owned(),
                "EHLO" if !line.contains(['.', '[']) => "504 5.5.2 need fully-qualified hostname".to_owned(),
                "EHLO" if line.contains("unknown.example.org") => "550 5.7.1 unknown.example.org not found".to_owned(),
                "EHLO" | "MAIL" | "RSET" | "NOOP" => "250 ok".to_owned(),
                _ => "500 what?".to_owned(),
            };
        }
    }

    /// Starts a mock SMTP server that serves sessions concurrently.
    async fn server(
        answer_to: impl Fn(&str) -> &'static str + Send + Sync + 'static,
    ) -> (String, mpsc::Receiver<(String, String)>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, mails) = mpsc::channel(128);
        let answer_to = Arc::new(answer_to);
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let sender = sender.clone();
                let answer_to = Arc::clone(&answer_to);
                tokio::spawn(async move { sender.send(serve_smtp(stream, |to| answer_to(to)).await).await });
            }
        });
        (address, mails)
    }

    #[tokio::test]
    async fn a_rejected_recipient_does_not_affect_others_and_names_cannot_inject() {
        let tries = AtomicUsize::new(0);
        let (server, mut mails) = server(move |to| match to {
            "<later@example.org>" if tries.fetch_add(1, Ordering::Relaxed) == 0 => "451 later",
            "<never@example.org>" => "550 5.1.1 nobody",
            _ => "250 ok",
        })
        .await;
        let notifier = Notifier::new(Store::in_memory(), "mgmt1");
        notifier.store.put_cluster_name(&sample_notification("").cluster).await.unwrap();
        let to = "a@example.org, later@example.org,never@example.org,a@example.org";
        notifier.set_email(Some(&mail(&server, Encryption::None, to).unwrap())).await.unwrap();
        let (sender, changes) = mpsc::channel(8);
        let name = "pool a\r\nBcc: thief@example.org\r\n\r\n.\r\nMAIL FROM:<x@example.org>\r\n";
        sender.send(AlertChange::Raised(sample_notification(name).alert.unwrap())).await.unwrap();
        tokio::spawn(notifier.clone().run(changes));
        let mut said = Vec::new();
        for _ in 0..4 {
            said.push(mails.recv().await.unwrap());
        }
        assert_eq!(said[3].0, "<later@example.org>", "only who may take it later is asked again");
        let mut taken: Vec<_> = said.iter().filter(|(_, message)| !message.is_empty()).collect();
        taken.sort();
        assert_eq!(taken.iter().map(|(to, _)| &**to).collect::<Vec<_>>(), ["<a@example.org>", "<later@example.org>"]);
        let (headers, text) = taken[0].1.split_once("\r\n\r\n").unwrap();
        assert!(headers.contains("Subject: [pflex lab] raised: warning: pool a  Bcc"), "{headers}");
        assert!(!headers.lines().any(|line| line.starts_with("Bcc")), "{headers}");
        assert!(text.contains("Alert 3 of the console mgmt1"), "the message did not end early: {text}");
        let refused = notifier.test(NotificationChannel::Email).await.unwrap_err().to_string();
        assert!(refused.contains("for never@example.org: ") && refused.contains("nobody"), "{refused}");
    }

    #[tokio::test]
    async fn the_server_is_greeted_with_a_full_name() {
        let (server, _mails) = server(|_| "250 ok").await;
        let mail = mail(&server, Encryption::None, "a@example.org").unwrap();
        let notifier = Notifier::new(Store::in_memory(), "mgmt1");
        notifier.set_email(Some(&mail)).await.unwrap();
        notifier.test(NotificationChannel::Email).await.unwrap();
        notifier.set_email(Some(&mail.clone().with_ehlo_name("unknown.example.org").unwrap())).await.unwrap();
        let refused = notifier.test(NotificationChannel::Email).await.unwrap_err().to_string();
        assert!(refused.contains("unknown.example.org not found"), "{refused}");
        for bad in ["node1", "192.0.2.1", "a.example\r\nRSET", "a..example"] {
            assert!(mail.clone().with_ehlo_name(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_dead_webhook_does_not_hold_up_mail() {
        let dead = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hook = format!("http://{}/", dead.local_addr().unwrap());
        tokio::spawn(async move {
            loop {
                drop(dead.accept().await);
            }
        });
        let (server, mut mails) = server(|_| "250 ok").await;
        let notifier = Notifier::new(Store::in_memory(), "mgmt1");
        notifier.set_webhook(&hook, None).await.unwrap();
        notifier.set_email(Some(&mail(&server, Encryption::None, "a@example.org").unwrap())).await.unwrap();
        let (sender, changes) = mpsc::channel(8);
        tokio::spawn(notifier.run(changes));
        for _ in 0..MAX_IN_FLIGHT + 8 {
            sender.send(AlertChange::Raised(sample_notification("pool a").alert.unwrap())).await.unwrap();
        }
        for _ in 0..MAX_IN_FLIGHT + 8 {
            let mail = tokio::time::timeout(Duration::from_secs(20), mails.recv()).await;
            assert!(mail.expect("it does not wait for the webhook").is_some());
        }
    }

    #[tokio::test]
    async fn a_server_is_trusted_by_its_certificate() {
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(generated.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = tls.with_no_client_auth().with_single_cert(vec![generated.cert.der().clone()], key).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("localhost:{}", listener.local_addr().unwrap().port());
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                if let Ok(stream) = TlsAcceptor::from(Arc::new(tls.clone())).accept(stream).await {
                    serve_smtp(stream, |_| "250 ok").await;
                }
            }
        });
        let mail = mail(&server, Encryption::Tls, "a@example.org").unwrap();
        let untrusted = send(&mail, &[], &sample_notification("pool a"), &mut Outcomes::default()).await.err().unwrap();
        assert!(untrusted.why.contains("certificate"), "{}", untrusted.why);
        let known = ureq::tls::Certificate::from_der(generated.cert.der()).to_owned();
        assert!(send(&mail, &[known], &sample_notification("pool a"), &mut Outcomes::default()).await.is_ok());
    }

    #[test]
    fn invalid_settings_are_named_and_passwords_require_tls() {
        let good = mail("mail.example.org:587", Encryption::StartTls, "a@example.org").unwrap();
        assert_eq!(Mail::from_setting(&good.to_setting()), Some(good));
        for (server, to) in
            [("mail", "a@b.org"), ("m:25", ""), ("m:25", "a@b.org, x"), ("m:25", "a@b.org\r\nBcc: c@d.org")]
        {
            assert!(mail(server, Encryption::Tls, to).is_err(), "{server} {to}");
        }
        let with_password =
            |server, encryption| Mail::parse(server, encryption, "p@example.org", "a@example.org", ("me", "secret"));
        assert!(with_password("mail.example.org:25", Encryption::None).unwrap_err().contains("unencrypted"));
        assert!(with_password("localhost:25", Encryption::None).is_ok());
        let kept = with_password("mail.example.org:465", Encryption::Tls).unwrap();
        assert!(!format!("{kept:?}").contains("secret"), "no log has it");
    }
}
