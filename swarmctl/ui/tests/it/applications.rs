//! Tests the list of applications, the page of a stack and the bars of nodes.

use prost::Message;
use swarm_proto::v1::{ClusterOverview, Lifecycle};

use crate::sample_cluster::{self, objects};
use crate::screens::Browser;

/// One text from each query about the sample stack.
pub const SHOP_FACTS: [&str; 6] = [
    r#"href="https://shop.example""#,
    "2.15.0 <small>web</small>",
    " Jun ",
    "<small>revision 3</small>",
    r#"<a href="/volume/ledger"><i class="mark bad"></i> failed"#,
    "3 of 4 volumes",
];

fn between<'a>(page: &'a str, start: &str, end: &str) -> &'a str {
    let parts = page.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    parts.unwrap_or_else(|| panic!("no {start} in {page}")).0
}

fn with_lifecycle(mut overview: ClusterOverview, prefix: &str, lifecycle: Lifecycle) -> ClusterOverview {
    overview
        .services
        .iter_mut()
        .filter(|it| it.name.starts_with(prefix))
        .for_each(|it| it.set_lifecycle(lifecycle));
    overview
}

#[tokio::test]
async fn each_application_has_a_row_with_its_own_facts() {
    let overview = with_lifecycle(sample_cluster::shop(), "auth", Lifecycle::Stopped);
    let overview = with_lifecycle(overview, "data_kafka", Lifecycle::Stopped);
    let mut overview = with_lifecycle(overview, "media", Lifecycle::Asleep);
    overview.services.iter_mut().filter(|it| it.name == "ops_loki").for_each(|it| it.stack.clear());
    overview.problems[1].is_warning = true;
    let page = Browser::open(overview).await.expect("/", &SHOP_FACTS).await;
    for (url, parts) in [
        ("stack/shop", &SHOP_FACTS[..]),
        ("stack/shop", &["> failing", "rolled back", "and 1 more"]),
        ("stack/search", &["> needs attention"]),
        ("stack/billing", &["> healthy", "3 running", "no volumes"]),
        ("stack/auth", &["> stopped"]),
        ("stack/data", &["> partly stopped"]),
        ("stack/media", &["> asleep"]),
        ("service/ops_loki", &["standalone", "> healthy"]),
    ] {
        let row = between(&page, &format!(r#"<th scope="row"><a href="/{url}">"#), "</tr>");
        assert!(parts.iter().all(|part| row.contains(part)), "{parts:?}: {row}");
    }
}

#[tokio::test]
async fn a_warning_does_not_hide_an_outage_that_no_problem_lists() {
    let mut overview = sample_cluster::shop();
    overview.problems.iter_mut().for_each(|it| it.is_warning = true);
    overview.services.iter_mut().filter(|it| it.name == "shop_worker").for_each(|it| it.running = 0);
    let page = Browser::open(overview).await.expect("/", &SHOP_FACTS).await;
    let row = between(&page, r#"<th scope="row"><a href="/stack/shop">"#, "</tr>");
    assert!(row.contains("> failing"), "{row}");
}

#[tokio::test]
async fn a_long_list_is_cut_but_keeps_the_failing_applications() {
    let mut overview = sample_cluster::large(3, 1_000);
    overview.services.iter_mut().for_each(|it| it.stack.clear());
    overview.services[99].has_problem = true;
    let page = Browser::open(overview).await.expect("/", &["301 more are not shown", "app9_part9"]).await;
    assert_eq!(page.matches(r#"<th scope="row">"#).count(), 200);
}

#[tokio::test]
async fn a_problem_shows_the_log_lines_of_its_failed_task() {
    let browser = Browser::open(sample_cluster::shop()).await;
    let line = "cannot allocate &lt;buffer&gt;";
    for path in ["/", "/stack/shop"] {
        let page = browser.expect(path, &[line]).await;
        assert!(between(&page, "problem-shop_worker", "</li>").contains(line), "{page}");
        assert_eq!(page.matches("Last log lines").count(), 1, "{page}");
    }
    browser.expect("/service/shop_worker", &[line]).await;
}

#[tokio::test]
async fn a_stack_page_shows_no_secret_value_and_no_revision_of_a_service() {
    let browser = Browser::open(sample_cluster::healthy()).await;
    let parts = [
        "postgres:17",
        "DATABASE_URL: (hidden)",
        "command: (hidden)",
        "auth: (hidden)",
        "(nfs):/media",
        "2.14.0 → 2.15.0",
        ">https://*.shop.example<",
    ];
    let page = browser.expect("/stack/shop", &[&parts[..], &SHOP_FACTS].concat()).await;
    for text in ["hunter2", "revision 16", "revision 17", r#"href="https://*"#] {
        assert!(!page.contains(text), "{text}: {page}");
    }
}

#[tokio::test]
async fn a_stack_offers_only_the_actions_that_would_change_it() {
    for (stopped, health, revisions, is_preview, expected) in [
        ("none", "> healthy", 1, false, &["stop"][..]),
        ("none", "> healthy", 2, true, &["stop"]),
        ("shop_db", "> partly stopped", 2, false, &["start", "stop", "rollback?to=1"]),
        ("shop", "> stopped", 3, false, &["start"]),
    ] {
        let (mut responses, mut stack) = (objects::responses(""), objects::stack());
        stack.revisions.truncate(revisions);
        stack.preview = is_preview.then(Default::default);
        responses.insert("Stacks/Get", Ok(vec![stack.encode_to_vec()]));
        let browser = Browser::open_with(responses).await;
        browser.cluster.send_replace(with_lifecycle(sample_cluster::healthy(), stopped, Lifecycle::Stopped));
        let page = browser.expect("/stack/shop", &[health, "Revision 1"]).await;
        let links = between(&page, r#"id="actions""#, "</div>").split("/find/stack/shop/").skip(1);
        assert_eq!(links.filter_map(|it| it.split('"').next()).collect::<Vec<_>>(), expected);
    }
}

#[tokio::test]
async fn start_names_the_idle_services() {
    let mut overview = sample_cluster::shop();
    overview.services.iter_mut().for_each(|it| it.running = (it.name != "shop_db").into());
    let path = "/find/stack/shop/start";
    Browser::open(overview).await.expect(path, &["Run this command?", "now: shop_db."]).await;
}

#[tokio::test]
async fn a_node_bar_shows_the_measured_use_of_each_stack_and_its_figures_agree() {
    let mut overview = sample_cluster::healthy();
    overview.nodes[0].usage = None;
    overview.nodes[0].shares.iter_mut().for_each(|it| it.used = None);
    let browser = Browser::open(overview).await;
    for (path, node, parts) in [
        (
            "/nodes",
            "ams-03",
            &["shop</a> 16 GiB", "auth</a> 1 GiB", "other 1 GiB", "18 GiB / 48 GiB (38%)"][..],
        ),
        ("/nodes", "ams-03", &["--used:37.5", "34 GiB reserved", "disk 20 GiB / 80 GiB (25%)"]),
        ("/nodes?by=cpu", "ams-03", &["shop</a> 4 CPUs", "4.25 CPUs / 12 CPUs (36%)"]),
        ("/nodes", "ams-01", &["not measured", "--used:0.0", "data</a></span>"]),
    ] {
        let page = browser.expect(path, &[node]).await;
        let row = between(&page, &format!("/node/{node}"), "</li>");
        assert!(parts.iter().all(|part| row.contains(part)) && !row.contains("free"), "{parts:?}: {row}");
    }
}
