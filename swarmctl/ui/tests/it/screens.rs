//! Tests the content of the pages and their live updates.

use std::time::{Duration, Instant};

use swarm_model::OperatorRole;
use swarm_proto::v1::ClusterOverview;
use swarm_ui::{DashboardConfig, DashboardServer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use crate::sample_cluster;
use crate::sample_cluster::objects::{Responses, responses};

/// A minimal HTTP client that passes the dashboard's authentication like a browser.
pub struct Browser {
    pub host: String,
    pub cookie: String,
    pub cookie_attributes: String,
    pub cluster: watch::Sender<ClusterOverview>,
}

#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Browser {
    pub async fn open(overview: ClusterOverview) -> Self {
        Self::open_as(OperatorRole::Admin, overview).await
    }

    pub async fn open_as(role: OperatorRole, overview: ClusterOverview) -> Self {
        let (cluster, receiver) = watch::channel(overview);
        Self::connect(role, cluster, sample_cluster::serve(receiver).await).await
    }

    pub async fn open_with(responses: Responses) -> Self {
        let (cluster, receiver) = watch::channel(sample_cluster::healthy());
        Self::connect(OperatorRole::Admin, cluster, sample_cluster::serve_with(receiver, responses).await)
            .await
    }

    /// Loads a page until it contains all `parts`, because a page does not wait long for lists. Returns the page.
    pub async fn expect(&self, path: &str, parts: &[&str]) -> String {
        let deadline = swarm_test_support::Deadline::start();
        loop {
            let page = self.get(path).await.body;
            let Some(missing) = parts.iter().find(|part| !page.contains(**part)) else { return page };
            deadline.check(&format!("{missing} on {path}:\n{page}"));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn connect(role: OperatorRole, cluster: watch::Sender<ClusterOverview>, channel: Channel) -> Self {
        let operator = DashboardConfig {
            cluster: "prod".to_owned(),
            role,
            api: swarm_client::Api::new(channel),
            format_error: |status| status.message().to_owned(),
            program: "/bin/echo".into(),
            cluster_args: vec!["--context".to_owned(), "prod".to_owned()],
            check_command: |_| Ok(()),
        };
        let page = DashboardServer::listen(0).await.expect("a port");
        let address = page.single_use_url();
        let (host, path) =
            address.strip_prefix("http://").and_then(|it| it.split_once('/')).expect("an address");
        let (host, path) = (host.to_owned(), format!("/{path}"));
        tokio::spawn(page.serve(operator));
        let mut browser = Self { host, cookie: String::new(), cookie_attributes: String::new(), cluster };
        let head = browser.get(&path).await.head;
        let cookie =
            head.lines().find_map(|line| line.strip_prefix("set-cookie: ")).expect("a cookie").to_owned();
        browser.cookie = cookie.split(';').next().expect("its value").to_owned();
        browser.cookie_attributes = cookie;
        browser
    }

    pub async fn get(&self, path: &str) -> HttpResponse {
        self.send("GET", path, &[("Host", &self.host), ("Cookie", &self.cookie)], "").await
    }

    pub async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> HttpResponse {
        let mut stream = self.start_request(method, path, headers, body).await;
        let mut response = String::new();
        let read = timeout(Duration::from_secs(60), stream.read_to_string(&mut response)).await;
        read.expect("the answer timed out").expect("an answer");
        let (head, body) = response.split_once("\r\n\r\n").expect("a head");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
        HttpResponse { status, head: head.to_owned(), body: body.to_owned() }
    }

    async fn start_request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> TcpStream {
        let mut stream = TcpStream::connect(&self.host).await.expect("it listens");
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\n{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.expect("it reads");
        stream
    }

    async fn open_event_stream(&self, path: &str) -> EventStream {
        EventStream(
            self.start_request("GET", path, &[("Host", &self.host), ("Cookie", &self.cookie)], "").await,
            String::new(),
        )
    }
}

struct EventStream(TcpStream, String);

impl EventStream {
    /// Reads the stream up to and including `text`, and returns the part that was read.
    async fn read_until(&mut self, text: &str) -> String {
        let mut buffer = vec![0; 64 << 10];
        loop {
            if let Some(at) = self.1.find(text) {
                let rest = self.1.split_off(at + text.len());
                return std::mem::replace(&mut self.1, rest);
            }
            let read = timeout(Duration::from_secs(60), self.0.read(&mut buffer)).await;
            let read = read.unwrap_or_else(|_| panic!("no {text:?} in {:?}", self.1)).expect("it goes on");
            assert!(read > 0, "it ended before {text:?}: {}", self.1);
            self.1.push_str(&String::from_utf8_lossy(&buffer[..read]));
        }
    }
}

#[tokio::test]
async fn the_overview_has_a_headline_and_a_command_for_each_problem() {
    let browser = Browser::open(sample_cluster::shop()).await;
    let page = browser.get("/").await.body;
    for part in [
        "<title>✕ 3 · prod</title>",
        "Two services and one node need attention",
        r#"<small>on ams-09</small><code>systemctl start swarmd</code><button type="button" name="copy">Copy</button></form>"#,
        r#"name="run" value="swarmctl service update --limit-memory 3G shop_worker""#,
        r#"<a href="/node/ams-09">ams-09</a>"#,
        "5 of 12 done, 2 being monitored, none failed.",
    ] {
        assert!(page.contains(part), "no {part}\n{page}");
    }
}

#[tokio::test]
async fn a_stack_page_lists_its_revisions_with_their_outcomes() {
    let page = Browser::open(sample_cluster::shop()).await.get("/stack/shop").await.body;
    for part in [
        "Revision 2: failed: shop_web: &lt;exit code 3&gt;",
        "the managers",
        "automatic rollback to revision 1",
    ] {
        assert!(page.contains(part), "no {part}\n{page}");
    }
}

#[tokio::test]
async fn read_only_operators_see_no_run_button() {
    let browser = Browser::open_as(OperatorRole::ReadOnly, sample_cluster::shop()).await;
    for path in ["/", "/service/shop_worker", "/node/ams-09", "/stack/shop", "/find?q=swarmctl+node+ls"] {
        let page = browser.get(path).await.body;
        assert!(page.contains("Copy") && !page.contains(r#"name="run""#), "{path}: {page}");
    }
}

#[tokio::test]
async fn an_open_page_is_updated_without_reordering_problems() {
    let browser = Browser::open(sample_cluster::shop()).await;
    browser.expect("/", &crate::applications::SHOP_FACTS).await;
    let mut live = browser.open_event_stream("/live/").await;
    live.read_until("event: beat").await;
    browser.cluster.send_modify(|overview| {
        overview.problems.remove(0);
        overview.verdict = "One service and one node need attention".to_owned();
    });
    let received = live.read_until("event: beat").await;
    assert!(
        received.contains("One service and one node need attention") && received.contains("✕ 2 · prod"),
        "{received}"
    );
    let (solved, other) = (
        received.find("solved").expect("it is ticked"),
        received.find("problem-search_query").expect("it is there"),
    );
    assert!(solved < other, "the solved one keeps its place: {received}");
    assert!(!received.contains("id=\"services\""), "what did not change is not sent: {received}");
}

#[tokio::test]
async fn logs_are_streamed() {
    let browser = Browser::open(sample_cluster::shop()).await;
    for path in ["/live/service/shop_web", "/live/stack/shop"] {
        let mut live = browser.open_event_stream(path).await;
        let received = live.read_until("/product/99").await;
        assert!(received.contains("event: log") && received.contains("&lt;b&gt;18 ms"), "{received}");
    }
}

#[tokio::test]
async fn the_oldest_event_stream_is_closed_when_too_many_tabs_are_open() {
    let browser = Browser::open(sample_cluster::healthy()).await;
    let mut first = browser.open_event_stream("/live/").await;
    first.read_until("event: beat").await;
    let mut others = Vec::new();
    for _ in 0..4 {
        others.push(browser.open_event_stream("/live/nodes").await);
    }
    first.read_until("event: rest").await;
    for other in &mut others {
        other.read_until("event: beat").await;
    }
}

#[tokio::test]
async fn a_large_cluster_opens_quickly_and_limits_hold() {
    let browser = Browser::open(sample_cluster::large(1_000, 100_000)).await;
    browser.get("/").await;
    for path in ["/", "/nodes"] {
        let start = Instant::now();
        let page = browser.get(path).await.body;
        println!("{path}: {} kB in {:?}", page.len() / 1_000, start.elapsed());
        assert_eq!(page.matches("style=\"--f:").count(), 1_000);
        assert!(page.len() < 400_000 && page.matches("href=\"/service/").count() < 60, "{}", page.len());
    }
    let browser = Browser::open(sample_cluster::large(1_001, 100_000)).await;
    assert!(browser.get("/nodes").await.body.contains("only those with problems"));
}

#[tokio::test]
async fn missing_pages_and_objects_are_reported() {
    let browser = Browser::open(sample_cluster::healthy()).await;
    assert_eq!(browser.get("/such/page/is/not").await.status, 404);
    assert!(browser.get("/service/gone").await.body.contains("there is no gone"));
    assert!(browser.get("/find?q=gone").await.body.contains("No results"));
}

const LISTS: [&str; 4] = ["volumes", "routes", "images", "secrets"];

#[tokio::test]
async fn volumes_routes_images_and_secrets_are_listed_and_found() {
    let browser = Browser::open(sample_cluster::healthy()).await;
    let pages: [(&str, &[&str]); 10] = [
        (
            "/volumes",
            &[
                r#"href="/volume/orders""#,
                "1 GiB on",
                "every 6h, last backup",
                " failed ",
                "overdue",
                "not scheduled",
            ],
        ),
        (
            "/volume/ledger",
            &[
                "/mnt/nas",
                "newest 14, 4 weekly",
                "manual, encrypted",
                "not consistent",
                "failed verification",
                "no space left",
                "20261217T030000Z",
                r#"value="swarmctl volume backup ledger""#,
            ],
        ),
        ("/volume/uploads", &["no backup schedule", r#"action="/find/volume/uploads/backup""#]),
        ("/volume/gone", &["The volume was not found"]),
        (
            "/routes",
            &[
                "Example CA",
                "<td>valid</td>",
                "renewal failed",
                "expired",
                "pending",
                "no DNS record",
                "plain HTTP",
            ],
        ),
        ("/images", &[">web:2<", "5 MiB", ">postgres:17<", "not in the store", r#"href="/service/shop_db""#]),
        ("/secrets", &["db_password", r#"href="/service/shop_api""#]),
        ("/capacity", &["It cannot spare a node.", r#"href="/service/shop_web""#, "&lt;web&gt;:"]),
        ("/secrets?name=other", &["No secrets match the filter"]),
        (
            "/service/shop_web",
            &["env.MODE added", r#"href="/find/service/shop_web/rollback?to=1""#, "(current)"],
        ),
    ];
    for (path, parts) in pages {
        let page = browser.expect(path, parts).await;
        assert!(!page.contains("hunter2") && !page.contains("rollback?to=3"), "{path}: {page}");
    }
    for (query, url) in [
        ("order", "/volume/orders"),
        ("www", "/routes?name=www.shop.example"),
        ("postgres", "/images?name=postgres%3A17"),
        ("password", "/secrets?name=db_password"),
        ("secrets", "/secrets"),
    ] {
        browser.expect(&format!("/find?list&q={query}"), &[&format!(r#"data-go="{url}""#)]).await;
    }
}

#[tokio::test]
async fn every_list_explains_why_it_has_no_rows() {
    let states = [
        (None, "Loading NOUN"),
        (Some(Ok(vec![Vec::new()])), "The cluster has no NOUN yet"),
        (Some(Err(Status::permission_denied("no"))), "You do not have permission to list NOUN"),
        (Some(Err(Status::unavailable("<no leader>"))), "Cannot load NOUN: &lt;no leader&gt;"),
    ];
    for (response, text) in states {
        let all = responses("").into_keys().filter_map(|method| Some((method, response.clone()?))).collect();
        for noun in LISTS {
            let browser = Browser::open_with(Responses::clone(&all)).await;
            browser.expect(&format!("/{noun}"), &[&text.replace("NOUN", noun)]).await;
        }
    }
    let mut denied = responses("");
    denied.insert("TaskStreams/Copy", Err(Status::permission_denied("no")));
    Browser::open_with(denied)
        .await
        .expect("/volume/orders", &["/mnt/nas", "permission to list backups"])
        .await;
}

#[tokio::test]
async fn the_text_of_listed_objects_and_of_forms_is_escaped() {
    const ENCODED: &str = "%22%3E%3Cimg%3E";
    let browser = Browser::open_with(responses("\"><img>")).await;
    let lists = LISTS.map(|noun| (format!("/{noun}?name={ENCODED}"), "<tbody>"));
    let others = [
        ("/stack/shop".to_owned(), "DATABASE_URL"),
        ("/volume/ledger".to_owned(), "20261217T030000Z"),
        (format!("/volume/uploads{ENCODED}"), "Destination"),
        ("/service/shop_web".to_owned(), "env.MODE"),
        (format!("/find?q={ENCODED}"), "db_password"),
        (format!("/find/volume/{ENCODED}/backup?to={ENCODED}"), "Run this command?"),
        (format!("/find/service/web/scale?replicas={ENCODED}"), "invalid"),
        (format!("/find/stack/{ENCODED}/logs?grep={ENCODED}"), "Matching lines"),
    ];
    for (path, part) in lists.into_iter().chain(others) {
        let page = browser.expect(&path, &[part, "&gt;&lt;img&gt;"]).await;
        assert!(!page.contains("<img"), "{path}: {page}");
    }
}

#[tokio::test]
async fn a_form_offers_its_command_only_if_it_is_valid_and_the_operator_may_run_it() {
    let admin = Browser::open(sample_cluster::healthy()).await;
    let reader = Browser::open_as(OperatorRole::ReadOnly, sample_cluster::healthy()).await;
    for (form, command) in [
        ("service/web/scale?replicas=0", "service scale 'web=0'"),
        ("service/web/rollback?to=2", "service rollback --to 2 web"),
        ("stack/shop/rollback?to=1", "stack rollback --to 1 shop"),
        ("stack/shop/stop", "compose -p shop stop"),
        ("stack/--help%20x/start", "compose -p='--help x' start --refuse-mixed-data"),
        ("volume/db/backup?to=/a+--every+1s&secret=", "volume backup --to '/a --every 1s' db"),
        ("volume/db/backups?to=s3://b&secret=--help", "volume backups --from s3://b --secret=--help db"),
    ] {
        let path = format!("/find/{form}");
        admin.expect(&path, &[&format!(r#"name="run" value="swarmctl {command}""#)]).await;
        assert!(!reader.expect(&path, &["read-only"]).await.contains(r#"name="run""#), "{form}");
    }
    for (form, reason) in [
        ("service/web/scale?replicas=-1", "not a whole number"),
        ("service/web/scale?replicas=1+db=0", "not a whole number"),
        ("service/web/rollback?to=0", "start at 1"),
        ("stack/shop/rollback", "not a whole number"),
        ("volume/db/backup?to=+", "Enter a destination"),
        ("volume/db/backup?to=/a%0Ab", "control characters"),
    ] {
        assert!(!admin.expect(&format!("/find/{form}"), &[reason]).await.contains(r#"name="run""#), "{form}");
    }
    for (path, part) in
        [("/service/shop_web", "env.MODE"), ("/stack/shop", "Revision 2"), ("/volume/uploads", "ams-03")]
    {
        let page = reader.expect(path, &[part]).await;
        assert!(
            ["/stop", "/start", "/rollback", "/scale", "/backup"].iter().all(|form| !page.contains(form)),
            "{page}"
        );
    }
}

/// The fake `swarmctl` prints its arguments.
#[tokio::test]
async fn a_log_search_runs_the_logs_command_for_any_operator() {
    let browser = Browser::open_as(OperatorRole::ReadOnly, sample_cluster::healthy()).await;
    for (search, arguments) in [
        ("service/web/logs?grep=a|b", "service logs --timestamps --ignore-case --tail 1000 --grep a|b web"),
        (
            "stack/shop/logs?grep=-f&case=on&since=1h",
            "stack logs --timestamps --tail 1000 --since 1h --grep=-f shop",
        ),
    ] {
        browser.expect(&format!("/find/{search}"), &[&format!(">--context prod {arguments}</pre>")]).await;
    }
}

#[tokio::test]
async fn a_change_in_a_large_stack_resends_only_a_part_of_its_page() {
    let mut overview = sample_cluster::large(3, 1_000);
    overview.services.iter_mut().for_each(|service| service.stack = "many".to_owned());
    let browser = Browser::open(overview).await;
    let page = browser.expect("/stack/many", &["app49_part9"]).await;
    assert!(page.matches(r#"href="/service/app"#).count() == 500 && page.len() < 150_000, "{}", page.len());
    let mut live = browser.open_event_stream("/live/stack/many").await;
    live.read_until("app49_part9").await;
    live.read_until("event: beat").await;
    browser.cluster.send_modify(|overview| overview.services[499].running = 1);
    let update = live.read_until("1 of 2 running").await;
    assert!(update.matches(r#"href="/service/app"#).count() <= 25, "{update}");
}
