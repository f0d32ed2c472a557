//! The webhook's URL and HTTP request. The URL is a secret, so no error contains more of it than the host.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use http::header::RETRY_AFTER;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use reqwest::redirect::Policy;
use reqwest::{Client, Response, Url};
use swarm_errors::chain;
use swarm_manager_core::api::RecordAlertDelivery;
pub use swarm_manager_core::background::alerts::Verdict;
use swarm_model::{AlertFormat, Cluster, ClusterId, Secret};

use super::message::Message;
use super::redact;

const MAX_URL_BYTES: usize = 2_048;
const MAX_ERROR_CHARS: usize = 300;
const MAX_RESPONSE_BYTES: usize = 4_096;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const ALERTMANAGER_PATH: &str = "/api/v2/alerts";
/// Teams connectors, which preceded workflows, return 200 with this text and a status if they cannot post a message.
const TEAMS_CONNECTOR_ERROR: &str = "endpoint returned HTTP error";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Webhook {
    pub cluster: ClusterId,
    pub url: Secret,
    pub format: AlertFormat,
}

/// The result of one request.
#[derive(Debug)]
pub struct Delivery {
    pub verdict: Verdict,
    /// The HTTP status, or the reason why there is none. Every operator may see it.
    pub outcome: String,
    /// The start of an error response's body. Only admins may see it.
    pub response_excerpt: String,
}

/// Validates a webhook URL. The error explains why the text is not usable.
pub fn parse(text: &str, format: AlertFormat) -> Result<Secret, String> {
    if text.len() > MAX_URL_BYTES {
        return Err(format!("exceeds the limit of {MAX_URL_BYTES} bytes"));
    }
    if !text.starts_with("http://") && !text.starts_with("https://") {
        return Err("must start with http:// or https://".to_owned());
    }
    let url = Url::parse(text).map_err(|error| error.to_string())?;
    if format == AlertFormat::Ntfy && url.path().ends_with('/') {
        return Err("must end with the ntfy topic, e.g. https://ntfy.sh/TOPIC".to_owned());
    }
    Ok(Secret::new(url.into()))
}

/// Returns the URL's scheme, host and port, which operators may see.
pub fn origin(url: &Secret) -> String {
    Url::parse(url.reveal()).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
}

impl Webhook {
    pub fn of(cluster: &Cluster) -> Option<Self> {
        Some(Self { cluster: cluster.id, url: cluster.alert_webhook.clone()?, format: cluster.alert_format })
    }

    /// Returns the format of the service that the URL belongs to, if the webhook has another format.
    pub fn suggested_format(&self) -> Option<AlertFormat> {
        let url = Url::parse(self.url.reveal()).ok()?;
        let (host, path) =
            (format!(".{}", url.host_str()?.trim_end_matches('.')), url.path().trim_end_matches('/'));
        let is_in = |domains: &[&str]| domains.iter().any(|domain| host.ends_with(domain));
        let format = if is_in(&[".discord.com", ".discordapp.com"]) && !path.ends_with("/slack") {
            AlertFormat::Discord
        } else if is_in(&[".chat.googleapis.com"]) {
            AlertFormat::GoogleChat
        } else if is_in(&[".logic.azure.com", ".api.powerplatform.com", ".webhook.office.com"]) {
            AlertFormat::Teams
        } else if host.starts_with(".ntfy.") {
            AlertFormat::Ntfy
        } else if path.ends_with(ALERTMANAGER_PATH) || (path.is_empty() && url.port() == Some(9093)) {
            AlertFormat::Alertmanager
        } else {
            return None;
        };
        (format != self.format).then_some(format)
    }

    /// Returns the text of a failed delivery for `status`.
    pub(super) fn describe_failure(&self, delivery: &Delivery) -> String {
        match self.suggested_format().filter(|_| delivery.verdict == Verdict::Rejected) {
            Some(format) => format!("{} ({})", delivery.outcome, format.advice()),
            None => delivery.outcome.clone(),
        }
    }

    /// Returns a record that announces and resolves nothing.
    pub(super) fn delivery_record(&self, failure: Option<String>) -> RecordAlertDelivery {
        let (url, format) = (self.url.clone(), self.format);
        RecordAlertDelivery { url, format, firing: BTreeMap::new(), resolved: Vec::new(), failure }
    }

    /// Posts the message without following redirects. Credentials in the URL are sent as Basic authentication.
    pub(super) async fn post(&self, message: Message) -> Delivery {
        self.try_post(message).await.unwrap_or_else(|outcome| Delivery {
            verdict: Verdict::TemporaryFailure { retry_after: Duration::ZERO },
            outcome,
            response_excerpt: String::new(),
        })
    }

    async fn try_post(&self, message: Message) -> Result<Delivery, String> {
        let url = self.request_url()?;
        let mut request = build_client(&url)?.post(url.clone()).body(message.body);
        for (name, value) in message.headers {
            request = request.header(name, value);
        }
        let response = request.send().await.map_err(describe_error)?;
        let status = response.status();
        let retry_after = response.headers().get(RETRY_AFTER).and_then(|it| it.to_str().ok());
        let retry_after =
            retry_after.and_then(|it| parse_retry_after(it, Timestamp::now())).unwrap_or_default();
        let mut verdict = classify(status, retry_after);
        let mut outcome = format!("the receiver returned HTTP {status}");
        let is_teams = self.format == AlertFormat::Teams;
        let needs_body = verdict != Verdict::Accepted || is_teams;
        let body = if needs_body { read_start(response).await } else { String::new() };
        if is_teams
            && verdict == Verdict::Accepted
            && let Some((_, rest)) = body.split_once(TEAMS_CONNECTOR_ERROR)
        {
            let embedded = rest.trim_start().get(..3).and_then(|code| code.parse::<StatusCode>().ok());
            let embedded = embedded.filter(|it| !it.is_success()).unwrap_or(StatusCode::BAD_GATEWAY);
            verdict = classify(embedded, retry_after);
            outcome += " with an error message";
        }
        let response_excerpt = if verdict == Verdict::Accepted {
            String::new()
        } else {
            redact::excerpt(&swarm_model::terminal_text::strip(&body), &url)
        };
        Ok(Delivery { verdict, outcome, response_excerpt })
    }

    fn request_url(&self) -> Result<Url, String> {
        let mut url = Url::parse(self.url.reveal()).map_err(|error| error.to_string())?;
        match self.format {
            // Without `wait`, Discord reports success even for a message that it does not save.
            AlertFormat::Discord if !url.query_pairs().any(|(name, _)| name == "wait") => {
                url.query_pairs_mut().append_pair("wait", "true");
            }
            // ntfy expects an access token as the password of an empty user name.
            AlertFormat::Ntfy if url.username().starts_with("tk_") && url.password().is_none() => {
                let token = url.username().to_owned();
                let result = url.set_password(Some(&token)).and_then(|()| url.set_username(""));
                result.map_err(|()| "the URL has no host".to_owned())?;
            }
            AlertFormat::Alertmanager if url.path() == "/" => url.set_path(ALERTMANAGER_PATH),
            _ => {}
        }
        Ok(url)
    }
}

/// Builds a client for one request. Alerts are rare, so its root certificates are not kept in memory.
fn build_client(url: &Url) -> Result<Client, String> {
    swarm_tls::install_provider();
    let builder = || {
        let builder = Client::builder().user_agent(concat!("swarm/", env!("CARGO_PKG_VERSION")));
        builder.redirect(Policy::none()).timeout(REQUEST_TIMEOUT)
    };
    // The default client fails to build on a host without CA certificates, which plain HTTP does not need.
    builder().build().or_else(|error| match url.scheme() {
        "http" => builder().tls_certs_only([]).build().map_err(describe_error),
        _ => Err(format!("{}; install ca-certificates on the managers", describe_error(error))),
    })
}

fn describe_error(error: reqwest::Error) -> String {
    chain(&error.without_url()).chars().filter(|c| !c.is_control()).take(MAX_ERROR_CHARS).collect()
}

pub(super) fn classify(status: StatusCode, retry_after: Duration) -> Verdict {
    match status.as_u16() {
        200..=299 => Verdict::Accepted,
        408 | 425 | 429 | 500.. => Verdict::TemporaryFailure { retry_after },
        _ => Verdict::Rejected,
    }
}

/// Parses a number of seconds, which may have a fraction, or an HTTP date.
pub(super) fn parse_retry_after(text: &str, now: Timestamp) -> Option<Duration> {
    match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => DateTimeParser::new().parse_timestamp(text).ok()?.duration_since(now).try_into().ok(),
    }
}

/// Reads the start of the body. A read error only shortens the result, because the status has already arrived.
async fn read_start(mut response: Response) -> String {
    let mut body = Vec::new();
    while body.len() < MAX_RESPONSE_BYTES
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend(chunk.iter().take(MAX_RESPONSE_BYTES - body.len()));
    }
    String::from_utf8_lossy(&body).into_owned()
}
