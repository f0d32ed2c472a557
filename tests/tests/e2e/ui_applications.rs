//! Checks the list of applications and the page of a stack, on the cluster and in the browser of a test in `ui`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use swarm_test_support::{BoundedChild, BoundedReader};
use swarm_tests::e2e::{Browser, Cluster, Laptop, UiServer};

use crate::ui::{confirm, deploy_shop, follow, wait_text};

const SHOP_ROW: &str = ".applications tr:has([href='/stack/shop'])";

/// Expects the stack `shop` in its first version, with a scheduled backup, and leaves it so.
pub fn check_applications(browser: &mut Browser, cluster: &Cluster, origin: &str) {
    browser.open(origin);
    for text in ["healthy", "busybox 1", "revision 3"] {
        wait_text(browser, SHOP_ROW, text);
    }
    wait_text(browser, ".applications [href='https://shop.localhost']", "shop.localhost");
    wait_text(browser, &format!("{SHOP_ROW} [href='/volume/shop_data'] time"), ":");
    follow(browser, &format!("{SHOP_ROW} th a"), "/stack/shop");
    wait_text(browser, "#definition", "VERSION: (hidden)");
    assert_eq!(browser.evaluate("/hunter2|sleep 1000/.test(document.documentElement.outerHTML)"), false);

    // The open page follows the logs of a new task.
    wait_text(browser, "#logs", "<b>version first");
    deploy_shop(cluster, "third");
    wait_text(browser, "#logs", "<b>version third");
    wait_text(browser, "#actions [href$='to=3']", "Undo");
    run_action(browser, "rollback", "shop is running", "revision 5");
    cluster.wait_text(1, "exec shop_db env", 0, "VERSION=first");
    run_action(browser, "stop", "shop_db", "stopped");
    cluster.wait_running("shop_db", 0);
    run_action(browser, "start", "shop_db", "healthy");
    cluster.wait_running("shop_db", 1);
}

/// Uses a button on the page of `shop`, and returns to that page.
fn run_action(browser: &mut Browser, verb: &str, output: &str, summary: &str) {
    follow(browser, &format!("#actions [href*='/{verb}']"), &format!("/find/stack/shop/{verb}"));
    confirm(browser, "main", output);
    follow(browser, "main p a", "/stack/shop");
    wait_text(browser, "#summary", summary);
}

/// Deploys the stack `crash`. Its restart delay rules out a second crash, so the first one must show the log lines.
pub fn check_first_crash(browser: &mut Browser, cluster: &Cluster, origin: &str) {
    let file = "services:
  app:
    image: busybox:1
    command: [sh, -c, 'echo \"<b>no database\"; exit 3']
    deploy: {restart_policy: {condition: any, delay: 1h}}
";
    browser.open(origin);
    let mut up = cluster.ctl_command(1, &["up", "-p", "crash", "-f", &cluster.write("crash.yaml", file)]);
    let mut up = up.stderr(Stdio::piped()).spawn().expect("swarmctl starts");
    let lines = BufReader::new(BoundedReader::new(up.stderr.take().expect("it is piped"))).lines();
    let line = lines.map_while(Result::ok).skip_while(|it| !it.starts_with("crash_app.1 failed")).nth(1);
    up.kill().expect("swarmctl is killed");
    let _ = up.wait_bounded();
    assert_eq!(line.as_deref().map(str::trim), Some("| <b>no database"));
    wait_text(browser, "#problems pre", "<b>no database");
    follow(browser, ".applications [href='/stack/crash']", "/stack/crash");
    wait_text(browser, "#problems pre", "<b>no database");
}

/// Checks that a reader has no buttons, and that a deployer who is limited to `shop` has them only there.
pub fn check_limited_operators(browser: &mut Browser, cluster: &Cluster) {
    for (role, has_buttons) in [("read-only", false), ("deployer", true)] {
        let token =
            cluster.ctl_ok(&format!("cluster operator-token -q --name {role} --role {role} --stack shop"));
        let laptop = Laptop::new(cluster, role);
        laptop.ok(&format!("context create prod --manager {} --token {}", cluster.address(1), token.trim()));
        let page = UiServer::start(laptop.command(UiServer::ARGUMENTS));
        browser.open(&page.url);
        browser.wait(&format!("location.href === '{}/'", page.origin()));
        wait_text(browser, SHOP_ROW, "revision");
        assert_eq!(browser.evaluate("document.body.innerHTML.includes('crash')"), false, "{role}");
        browser.open(&format!("{}/stack/crash", page.origin()));
        wait_text(browser, "h1", "Cannot load crash");
        browser.open(&format!("{}/stack/shop", page.origin()));
        wait_text(browser, "#definition", "VERSION: (hidden)");
        wait_text(browser, "#logs", "<b>version");
        assert_eq!(browser.evaluate("document.querySelector('#actions a') !== null"), has_buttons, "{role}");
        if has_buttons {
            run_action(browser, "stop", "shop_db", "stopped");
        }
    }
}
