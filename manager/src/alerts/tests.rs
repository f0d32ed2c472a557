//! Tests every format against its mock receiver with generated problems, on a simulated clock and over HTTP.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use swarm_manager_core::api::{Problem, Subject};
use swarm_manager_core::background::alerts::{Outbox, POLL_INTERVAL, ReceiverState};
use swarm_model::{AlertFormat, AnnouncedProblem, ClusterId, ObjectKind};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::alert::Alert;

use super::message::{Message, encode};
use super::mock_receivers::MockReceiver;

use super::webhook::{Delivery, Verdict, Webhook, classify, origin, parse, parse_retry_after};

const HOSTILE_TEXT: [&str; 14] = [
    "@everyone",
    "<users/all>",
    "<@&1> <!channel>",
    "<at>all</at>",
    "```\n# heading",
    "[a](https://example.com)",
    "{{{DATE(2020-01-01T00:00:00Z)}}",
    "\r\nClick: https://example.com",
    "\x1b[31m\0",
    "\u{2028}\u{202e}",
    "\"\\",
    "😀",
    "語",
    "x",
];

fn webhook(url: &str, format: AlertFormat) -> Webhook {
    Webhook { cluster: ClusterId::from_u128(1), url: parse(url, format).unwrap(), format }
}

fn all_webhooks() -> [Webhook; 6] {
    AlertFormat::ALL.map(|format| webhook("https://receiver.example/secret", format))
}

pub fn problem(id: &str) -> Problem {
    Problem::new(
        id.to_owned(),
        Subject { kind: ObjectKind::Service, id: "1".to_owned(), name: "web".to_owned() },
        "0 of 1 run",
        swarm_model::Timestamp::ZERO,
        String::new(),
    )
}

pub fn announced_problem(is_warning: bool) -> AnnouncedProblem {
    AnnouncedProblem { title: "node n1: down".to_owned(), is_warning, labels: BTreeMap::new() }
}

fn named_problem(name: &str) -> Problem {
    let mut problem = problem(name);
    problem.subject.name = name.to_owned();
    problem
}

fn random_problem(random: &mut StdRng, number: usize) -> Problem {
    let piece = |_| {
        let piece = HOSTILE_TEXT[random.random_range(0..HOSTILE_TEXT.len())];
        piece.repeat([1, 1, 1, 40, 600][random.random_range(0..5_usize)])
    };
    let cause = (0..3).map(piece).collect();
    Problem { cause, is_warning: random.random(), ..named_problem(&format!("app{number:04}")) }
}

/// A leader, the replicated state and a receiver.
struct Simulation<'w> {
    webhook: &'w Webhook,
    outbox: Outbox,
    problems: Vec<Problem>,
    announced: BTreeMap<String, AnnouncedProblem>,
    failure: Option<String>,
    receiver: MockReceiver,
    now: Duration,
    retry_after: Duration,
    request_times: Vec<Duration>,
}

impl<'w> Simulation<'w> {
    fn new(webhook: &'w Webhook, problems: Vec<Problem>) -> Self {
        Self {
            webhook,
            outbox: Outbox::new(webhook.url.clone(), webhook.format),
            problems,
            announced: BTreeMap::new(),
            failure: None,
            receiver: MockReceiver::default(),
            now: Duration::ZERO,
            retry_after: Duration::ZERO,
            request_times: Vec::new(),
        }
    }

    /// Runs for `seconds`. The receiver gets a message unless `fault` returns an error status for it.
    fn run(&mut self, seconds: u64, mut fault: impl FnMut(&Message) -> Option<u16>) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.now += POLL_INTERVAL;
            let announced = &self.announced;
            let is_new =
                |it: &&Problem| announced.get(&it.id).is_none_or(|sent| sent.is_warning && !it.is_warning);
            let gone = announced.iter().filter(|(id, _)| self.problems.iter().all(|it| it.id != **id));
            let firing = self.problems.iter().filter(is_new).map(Alert::firing);
            let changes = firing.chain(gone.map(|(id, sent)| Alert::resolved(id, sent))).collect();
            let state = ReceiverState { announced, failure: self.failure.as_deref() };
            let alerts = self.outbox.next_alerts(state, changes, self.problems.iter(), self.now);
            if alerts.is_empty() {
                continue;
            }
            self.request_times.push(self.now);
            let time = Timestamp::UNIX_EPOCH + self.now;
            let sent = super::first_message(self.webhook, &alerts);
            let message = encode(self.webhook, sent, announced, time);
            let status =
                fault(&message).unwrap_or_else(|| self.receiver.receive(self.webhook.format, &message, time));
            let verdict = classify(StatusCode::from_u16(status).unwrap(), self.retry_after);
            let delivery = Delivery { verdict, outcome: status.to_string(), response_excerpt: String::new() };
            if let Some(record) = self.outbox.finish(
                state,
                &alerts,
                super::describe_delivery(self.webhook, sent, &delivery),
                self.now,
            ) {
                self.announced.retain(|id, _| !record.resolved.contains(id));
                self.announced.extend(record.firing);
                self.failure = record.failure;
            }
        }
    }

    /// Returns the name and severity of each problem that a person at the receiver considers open.
    fn open_problems(&self) -> Vec<(String, String)> {
        if self.webhook.format == AlertFormat::Alertmanager {
            return self.receiver.active_alerts(Timestamp::UNIX_EPOCH + self.now);
        }
        let mut open = BTreeMap::new();
        for line in self.receiver.lines.iter().filter(|line| *line != "The alert webhook works again.") {
            let (state, rest) = line.strip_prefix('[').unwrap().split_once("] service ").unwrap();
            let name = rest.split_once(':').unwrap().0.to_owned();
            match state {
                "resolved" => assert!(open.remove(&name).is_some(), "{line}"),
                _ => assert_ne!(
                    open.insert(name, state.to_owned()).as_deref(),
                    Some(state),
                    "duplicate {line}"
                ),
            }
        }
        open.into_iter().collect()
    }

    #[track_caller]
    fn assert_all_open_except(&self, missing: &str) {
        let expected = self.problems.iter().filter(|it| it.id != missing);
        let expected = expected.map(|it| (it.id.clone(), super::alert::severity(it.is_warning).to_owned()));
        let mut expected: Vec<_> = expected.collect();
        expected.sort();
        assert_eq!(self.open_problems(), expected, "{:?}", self.webhook.format);
    }
}

#[test]
fn every_receiver_gets_each_generated_change_once_despite_failures_and_leader_changes() {
    for webhook in &all_webhooks() {
        for seed in 0..4 {
            let (mut random, mut simulation) =
                (StdRng::seed_from_u64(seed), Simulation::new(webhook, Vec::new()));
            for round in 0..3 {
                simulation.problems.retain(|_| random.random());
                simulation.problems.iter_mut().for_each(|it| it.is_warning &= random.random::<bool>());
                let count = [1, 9, 40][random.random_range(0..3_usize)];
                simulation
                    .problems
                    .extend((0..count).map(|it| random_problem(&mut random, round * 100 + it)));
                let statuses = [None, None, None, Some(400), Some(429), Some(503)];
                simulation.run(20, |_| statuses[random.random_range(0..statuses.len())]);
                if random.random() {
                    simulation.outbox = Outbox::new(webhook.url.clone(), webhook.format);
                }
                simulation.run(200, |_| None);
                simulation.assert_all_open_except("");
                assert_eq!(simulation.failure, None);
            }
        }
    }
}

#[test]
fn a_rejected_alert_is_reported_and_blocks_no_other() {
    for webhook in &all_webhooks() {
        for status in [301, 400, 403, 413] {
            let names = ["a", "b", "poison", "c", "d"];
            let mut simulation = Simulation::new(webhook, names.map(named_problem).into());
            let fault = |message: &Message| message.body.contains("poison").then_some(status);
            simulation.run(20, fault);
            simulation.assert_all_open_except("poison");
            simulation.run(1_000, fault);
            simulation.problems[0] = named_problem("later");
            simulation.run(POLL_INTERVAL.as_secs(), fault);
            simulation.assert_all_open_except("poison");
            assert_eq!(simulation.failure, Some(status.to_string()));
            assert!(simulation.request_times.len() < 60, "{:?}", simulation.request_times);

            simulation.problems.retain(|it| it.id != "poison");
            simulation.run(POLL_INTERVAL.as_secs(), fault);
            assert_eq!(simulation.failure, None);
        }
    }
}

#[test]
fn a_message_that_always_gets_a_server_error_blocks_no_other() {
    for webhook in &all_webhooks() {
        let mut simulation = Simulation::new(webhook, ["a", "poison", "b"].map(named_problem).into());
        let fault = |message: &Message| message.body.contains("poison").then_some(500);
        simulation.run(1_000, fault);
        simulation.problems.push(named_problem("later"));
        simulation.run(310, fault);
        assert_eq!(Vec::from_iter(simulation.announced.keys()), ["a", "b", "later"]);
        assert_eq!(simulation.failure.as_deref(), Some("500"));
    }
}

#[test]
fn a_rejected_resolution_is_dropped_only_if_the_receiver_accepts_other_messages() {
    let webhook = webhook("https://receiver.example/", AlertFormat::Json);
    let mut simulation = Simulation::new(&webhook, vec![named_problem("a")]);
    simulation.run(2, |_| None);
    simulation.problems.clear();
    simulation.run(2 * 3_600, |_| Some(400));
    assert!(simulation.announced.contains_key("a"));
    simulation.problems.push(named_problem("b"));
    simulation.run(600, |message| message.body.contains("[resolved]").then_some(400));
    assert_eq!(Vec::from_iter(simulation.announced.keys()), ["b"]);
    assert_eq!(simulation.failure, None);
}

#[test]
fn alerts_arrive_as_soon_as_a_test_message_has_cleared_the_failure() {
    for webhook in &all_webhooks() {
        for status in [401, 503] {
            let mut simulation = Simulation::new(webhook, vec![named_problem("a")]);
            simulation.run(600, |_| Some(status));
            assert_eq!(simulation.failure.take(), Some(status.to_string()));
            simulation.run(POLL_INTERVAL.as_secs(), |_| None);
            simulation.assert_all_open_except("");
        }
    }
}

#[test]
fn retries_follow_the_backoff_and_a_bounded_retry_after() {
    let webhook = webhook("https://receiver.example/", AlertFormat::Discord);
    for (retry_after, first_wait, last_wait) in [(0, 2, 300), (60, 60, 300), (u64::MAX, 3_600, 3_600)] {
        let mut simulation = Simulation::new(&webhook, vec![named_problem("a")]);
        simulation.retry_after = Duration::from_secs(retry_after);
        simulation.run(4_000, |_| Some(429));
        let waits: Vec<_> = simulation.request_times.windows(2).map(|it| (it[1] - it[0]).as_secs()).collect();
        assert_eq!((waits[0], waits[waits.len() - 1]), (first_wait, last_wait));
        assert_eq!(simulation.failure.as_deref(), Some("429"));
    }
    let now = "2015-10-21T07:28:00Z".parse().unwrap();
    for (text, millis) in [
        ("3", Some(3_000)),
        ("0.5", Some(500)),
        ("Wed, 21 Oct 2015 07:29:00 GMT", Some(60_000)),
        ("Wed, 21 Oct 2015 07:27:00 GMT", None),
        ("-1", None),
        ("NaN", None),
        ("soon", None),
    ] {
        assert_eq!(parse_retry_after(text, now), millis.map(Duration::from_millis), "{text}");
    }
}

#[test]
fn alertmanager_keeps_lasting_problems_active_under_the_same_labels() {
    let webhook = webhook("https://receiver.example/", AlertFormat::Alertmanager);
    let mut simulation =
        Simulation::new(&webhook, (0..130).map(|it| named_problem(&format!("a{it}"))).collect());
    for minute in 0..20 {
        simulation.run(60, |_| None);
        simulation.assert_all_open_except("");
        simulation.problems[0].state = format!("{minute} of 99 run");
    }
}

#[test]
fn at_most_a_thousand_problems_are_announced() {
    let webhook = webhook("https://receiver.example/", AlertFormat::Json);
    let mut simulation =
        Simulation::new(&webhook, (0..10).map(|it| named_problem(&format!("a{it}"))).collect());
    simulation.run(2, |_| None);
    simulation.problems.extend((0..1_010).map(|it| named_problem(&format!("b{it}"))));
    simulation.run(84, |_| None);
    assert_eq!(simulation.announced.len(), 1_000);
}

#[test]
fn known_services_are_recognised_by_their_urls() {
    for (url, expected) in [
        ("https://discord.com/api/webhooks/1/t", Some(AlertFormat::Discord)),
        ("https://ptb.discordapp.com/api/webhooks/1/t", Some(AlertFormat::Discord)),
        ("https://discord.com/api/webhooks/1/t/slack", None),
        ("https://notdiscord.com/api/webhooks/1/t", None),
        ("https://chat.googleapis.com/v1/spaces/A/messages?key=k", Some(AlertFormat::GoogleChat)),
        ("https://prod-1.westus.logic.azure.com:443/workflows/1", Some(AlertFormat::Teams)),
        ("https://a.1.environment.api.powerplatform.com/powerautomate/1", Some(AlertFormat::Teams)),
        ("https://ntfy.sh/topic", Some(AlertFormat::Ntfy)),
        ("https://ntfy.example.com/topic", Some(AlertFormat::Ntfy)),
        ("http://10.0.0.1:9093", Some(AlertFormat::Alertmanager)),
        ("https://example.com/prefix/api/v2/alerts", Some(AlertFormat::Alertmanager)),
        ("https://hooks.slack.com/services/T/B/x", None),
    ] {
        assert_eq!(webhook(url, AlertFormat::Json).suggested_format(), expected, "{url}");
        assert_eq!(webhook(url, expected.unwrap_or_default()).suggested_format(), None, "{url}");
    }
}

#[test]
fn origins_and_parse_errors_omit_the_secret() {
    let url = parse("https://user:secret@chat.example:8443/secret?key=secret", AlertFormat::Json).unwrap();
    assert_eq!(origin(&url), "https://chat.example:8443");
    let long = format!("https://chat.example/{}", "secret".repeat(400));
    for invalid in
        ["secret", "ftp://chat.example/secret", "https://:1/secret", "https://:secret@ntfy.sh", &long]
    {
        assert!(!parse(invalid, AlertFormat::Ntfy).unwrap_err().contains("secret"), "{invalid}");
    }
}

/// Sends a test message to `url`, in which `HOST` is a server that writes `response`. Returns the request's head.
async fn exchange(format: AlertFormat, url: &str, response: &str) -> (String, Delivery) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let webhook = webhook(&url.replace("HOST", &listener.local_addr().unwrap().to_string()), format);
    let now = Timestamp::now();
    let message = encode(&webhook, &[Alert::Test], &BTreeMap::new(), now);
    MockReceiver::default().receive(format, &message, now);
    let expected_body = message.body.clone().into_bytes();
    let serve = async {
        let (mut stream, mut head) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
        }
        let mut body = vec![0; expected_body.len()];
        stream.read_exact(&mut body).await.unwrap();
        assert_eq!(body, expected_body);
        stream.write_all(response.as_bytes()).await.unwrap();
        head
    };
    tokio::time::timeout(Duration::from_mins(2), async { tokio::join!(serve, webhook.post(message)) })
        .await
        .unwrap()
}

#[tokio::test]
async fn each_service_gets_its_path_and_credentials() {
    for (format, url, target, credentials) in [
        (AlertFormat::Json, "http://me:p%40ss@HOST/hook", "/hook", Some("bWU6cEBzcw==")),
        (AlertFormat::Discord, "http://HOST/1/t?thread_id=2", "/1/t?thread_id=2&wait=true", None),
        (AlertFormat::GoogleChat, "http://HOST/m?key=k&token=t%3D", "/m?key=k&token=t%3D", None),
        (AlertFormat::Teams, "http://HOST/invoke?sp=%2Frun&sig=s", "/invoke?sp=%2Frun&sig=s", None),
        (AlertFormat::Ntfy, "http://:tk_abc@HOST/topic", "/topic", Some("OnRrX2FiYw==")),
        (AlertFormat::Ntfy, "http://tk_abc@HOST/topic", "/topic", Some("OnRrX2FiYw==")),
        (AlertFormat::Alertmanager, "http://HOST", "/api/v2/alerts", None),
        (AlertFormat::Alertmanager, "http://HOST/am/api/v2/alerts", "/am/api/v2/alerts", None),
    ] {
        let (head, delivery) = exchange(format, url, "HTTP/1.1 202 Accepted\r\n\r\n").await;
        assert!(head.starts_with(&format!("POST {target} HTTP/1.1\r\n")), "{head}");
        assert_eq!(head.lines().find_map(|line| line.strip_prefix("authorization: Basic ")), credentials);
        assert_eq!(delivery.verdict, Verdict::Accepted, "{delivery:?}");
    }
}

#[tokio::test]
async fn responses_are_classified_and_never_reveal_the_url() {
    let temporary = |seconds| Verdict::TemporaryFailure { retry_after: Duration::from_secs(seconds) };
    let connector_error = "Microsoft Teams endpoint returned HTTP error 429";
    let too_large = "Microsoft Teams endpoint returned HTTP error 413 with ContextId 1";
    for (response, verdict, excerpt) in [
        ("HTTP/1.1 204 No Content\r\n\r\n", Verdict::Accepted, ""),
        ("HTTP/1.1 200 OK\r\n\r\nposted to secret", Verdict::Accepted, ""),
        (&format!("HTTP/1.1 200 OK\r\n\r\n{connector_error}"), temporary(0), connector_error),
        (&format!("HTTP/1.1 200 OK\r\n\r\n{too_large}"), Verdict::Rejected, too_large),
        ("HTTP/1.1 302 Found\r\nLocation: /secret/\r\n\r\n", Verdict::Rejected, ""),
        ("HTTP/1.1 404 secret\r\n\r\nCannot POST /secret", Verdict::Rejected, "Cannot POST /***"),
        ("HTTP/1.1 429 Too Many Requests\r\nRetry-After: 7\r\n\r\n", temporary(7), ""),
        ("HTTP/1.1 502 Bad Gateway\r\n\r\n", temporary(0), ""),
        ("", temporary(0), ""),
    ] {
        let (_, delivery) = exchange(AlertFormat::Teams, "http://HOST/secret", response).await;
        assert_eq!((delivery.verdict, delivery.response_excerpt.as_str()), (verdict, excerpt));
        assert!(!delivery.outcome.contains("secret"), "{delivery:?}");
    }
}
