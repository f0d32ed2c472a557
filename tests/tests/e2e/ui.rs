//! Tests `swarmctl ui` in a real browser, against a real cluster.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};

use rustix::process::Signal;
use swarm_tests::e2e::{Browser, Cluster, Laptop, UiServer, demo_image, ensure, eventually, signal};

use crate::ui_applications::{check_applications, check_first_crash, check_limited_operators};
use crate::ui_terminal::{check_reader_has_no_shell, check_shell};

#[test]
fn an_operator_can_find_and_fix_a_problem_by_keyboard_alone() {
    let Some(mut browser) = Browser::start() else { return };
    let mut cluster = Cluster::start(2).with_demo();
    cluster.ctl_ok("service create --name web --replicas 2 -p 8080:80 demo:1");
    cluster.ctl_ok("service create --detach --name large --reserve-memory 9000G demo:1");
    let page = UiServer::start(cluster.ctl_command(1, UiServer::ARGUMENTS));

    browser.resize(1440, 1000, "light");
    browser.open(&page.url);
    browser.wait(
        "document.title.startsWith('✕') && document.querySelector('#problems')?.innerText.includes('large')",
    );
    browser.wait("document.documentElement.dataset.link === 'live' && !location.search");
    browser.screenshot("now");
    // Another problem may be listed first.
    eventually("j selects the service", || {
        browser.press("j");
        let selected = browser.evaluate("document.activeElement.getAttribute('href')");
        if selected != "/service/large" {
            browser
                .evaluate("document.activeElement.matches('.problem h2 a') || document.activeElement.blur()");
        }
        ensure(selected == "/service/large", &selected)
    });
    browser.press("Enter");
    browser.wait("location.pathname === '/service/large'");
    browser.wait("document.querySelector('#tasks') !== null");
    browser.screenshot("service-in-trouble");

    // The search finds the service, whose page shows live logs.
    browser.press("/web");
    browser.wait("listed === 'web' && document.querySelector('#found li')?.dataset.go === '/service/web'");
    browser.press("Enter");
    browser.wait(
        "location.pathname === '/service/web' && document.querySelectorAll('#tasks tbody tr').length === 2",
    );
    browser.screenshot("service");

    // Any command can be typed. Enter opens a confirmation page, whose button must then be pressed.
    browser.press("/swarmctl service scale web=3");
    browser.press("Enter");
    browser.wait("document.querySelector('h1')?.textContent === 'Run this command?'");
    confirm(&mut browser, "main", "web");
    cluster.wait_running("web", 3);

    let screens = [("/", "now"), ("/nodes", "nodes"), ("/service/web", "service"), ("/node/node-1", "node")];
    check_no_overflow(&mut browser, page.origin(), &screens);
    assert_eq!(browser.page_errors(), Vec::<serde_json::Value>::new());
    check_readable_without_managers(&mut browser, &mut cluster, page.origin());
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn the_ui_follows_a_growing_cluster_and_restricts_readers_and_other_websites() {
    let Some(mut browser) = Browser::start() else { return };
    let cluster = Cluster::start(1);
    let page = UiServer::start(cluster.ctl_command(1, UiServer::ARGUMENTS));
    browser.open(&page.url);
    browser.wait("document.body.innerText.includes('Start a service')");
    check_no_overflow(&mut browser, page.origin(), &[("/", "empty")]);

    cluster.load(&demo_image("demo:1", "1"));
    let file = cluster.directory().join("compose.yaml");
    let services = "services: {web: {image: 'demo:1'}, api: {image: 'demo:1', deploy: {replicas: 2}}}";
    std::fs::write(&file, services).expect("written");
    cluster.ctl_ok(&format!("stack deploy -c '{}' shop", file.display()));
    browser.wait("document.body.innerText.includes('shop')");
    check_no_overflow(&mut browser, page.origin(), &[("/stack/shop", "stack")]);
    browser.wait(
        "document.body.innerText.includes('Update the stack') && document.body.innerText.includes('api')",
    );

    // Suspend the process that serves the page.
    signal(&page.process, Signal::STOP);
    browser
        .wait("document.documentElement.dataset.link !== 'live' && / s old/.test(document.body.innerText)");
    browser.screenshot("stale");
    signal(&page.process, Signal::CONT);
    browser.wait("document.documentElement.dataset.link === 'live'");
    assert_eq!(browser.page_errors(), Vec::<serde_json::Value>::new());

    check_shell(&mut browser, &cluster, page.origin());

    cluster.ctl_ok("service create --detach --name large --reserve-memory 9000G demo:1");
    check_cross_site_rejected(&mut browser, &cluster, page.origin());

    let laptop = Laptop::connect(&cluster, "rita", "read-only");
    let readers = UiServer::start(laptop.command(UiServer::ARGUMENTS));
    browser.open(&readers.url);
    browser.wait(&format!(
        "location.origin === '{}' && document.querySelector('#problems')?.innerText.includes('swarmctl')",
        readers.origin()
    ));
    let query = "document.querySelector('[name=run]') === null";
    assert_eq!(browser.evaluate(query), true, "a reader runs nothing");
    // This check comes late, because an agent needs two samples of a task before it reports the task's use.
    wait_text(&mut browser, ".shares span:has([href='/stack/shop'])", "iB");
    browser.screenshot("not-allowed");
    check_reader_has_no_shell(&mut browser, readers.origin());
    cluster.ctl_ok("stack rm shop");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn every_page_and_action_works_by_keyboard() {
    let Some(mut browser) = Browser::start() else { return };
    let cluster = Cluster::start(1).with_busybox();
    let page = UiServer::start(cluster.ctl_command(1, UiServer::ARGUMENTS));
    browser.resize(1440, 1000, "light");
    browser.open(&page.url);
    // A page without data reloads when the data arrives, and would lose key presses.
    wait_text(&mut browser, "main", "Start a service");
    follow(&mut browser, ".pages [href='/secrets']", "/secrets");
    wait_text(&mut browser, "#list", "The cluster has no secrets yet");

    cluster.write("token", "hunter2");
    deploy_shop(&cluster, "first");
    deploy_shop(&cluster, "second");
    wait_text(&mut browser, "#list", "shop_token");
    wait_text(&mut browser, "#list", "shop_db");
    assert_eq!(browser.evaluate("document.documentElement.outerHTML.includes('hunter2')"), false);
    follow(&mut browser, ".pages [href='/images']", "/images");
    wait_text(&mut browser, "#list", "busybox:1");
    fill(&mut browser, "[name=name]", "other");
    wait_text(&mut browser, "#list", "No images match");
    cluster.ctl_ok("service create --detach --name web --replicas 0 --route shop.localhost:80 busybox:1");
    follow(&mut browser, ".pages [href='/routes']", "/routes");
    wait_text(&mut browser, "#list", "local CA");
    browser.wait("document.querySelector('#list td:nth-child(3)')?.textContent === 'valid'");

    check_backups(&mut browser, &cluster);
    check_stack_actions(&mut browser, &cluster, page.origin());
    check_applications(&mut browser, &cluster, page.origin());
    check_service_actions(&mut browser, &cluster, page.origin());
    check_first_crash(&mut browser, &cluster, page.origin());
    let screens = [
        ("/", "applications"),
        ("/stack/shop", "shop"),
        ("/volume/shop_data", "volume"),
        ("/volumes", "volumes"),
        ("/routes", "routes"),
    ];
    check_no_overflow(&mut browser, page.origin(), &screens);
    assert_eq!(browser.page_errors(), Vec::<serde_json::Value>::new());
    check_limited_operators(&mut browser, &cluster);
    cluster.ctl_ok("stack rm shop crash");
    cluster.finish();
}

/// Deploys a service that logs `<b>version VERSION`.
pub fn deploy_shop(cluster: &Cluster, version: &str) {
    let file = format!(
        "services:
  db:
    image: busybox:1
    command: [sh, -c, 'echo \"<b>version $$VERSION\"; echo \"error $$VERSION\" >&2; echo other; exec sleep 1000']
    environment: {{VERSION: {version}}}
    stop_signal: SIGKILL
    volumes: [data:/data]
    secrets: [token]
    deploy: {{update_config: {{monitor: 100ms}}, rollback_config: {{monitor: 100ms}}}}
volumes: {{data: {{}}}}
secrets: {{token: {{file: ./token}}}}
"
    );
    cluster.ctl_ok(&["stack", "deploy", "-c", &cluster.write("compose.yaml", file), "shop"]);
    cluster.wait_text(1, "service logs shop_db", 0, &format!("version {version}"));
}

fn check_backups(browser: &mut Browser, cluster: &Cluster) {
    let nas = cluster.path("the nas");
    std::fs::create_dir(&nas).expect("a directory");
    follow(browser, ".pages [href='/volumes']", "/volumes");
    wait_text(browser, "#list", "not scheduled");
    follow(browser, "#list th a", "/volume/shop_data");
    fill(browser, "[name=to]", &nas);
    confirm(browser, "main", "was backed up");

    follow(browser, "main p a", "/volume/shop_data");
    focus(browser, "[name=to]");
    browser.press(&nas);
    follow(browser, "[formaction]", "/find/volume/shop_data/backups");
    confirm(browser, "main", &nas);

    cluster.ctl_ok(&["volume", "backup", "shop_data", "--to", &nas, "--every", "1h"]);
    browser.press("/shop_data");
    browser.wait(
        "listed === 'shop_data' && document.querySelector('#found li')?.dataset.go === '/volume/shop_data'",
    );
    browser.press("Enter");
    browser.wait("document.querySelectorAll('#backups tbody tr').length === 2");
    confirm(browser, "#back-up", "was backed up");
    browser.wait("document.querySelectorAll('#backups tbody tr').length === 3");
}

fn check_stack_actions(browser: &mut Browser, cluster: &Cluster, origin: &str) {
    browser.open(&format!("{origin}/stack/shop"));
    // Only a task that has ended wrote this line.
    search_logs(browser, "VERSION f.rst", "<b>version first");
    assert_eq!(
        browser.evaluate("/second|other/.test(document.querySelector('#matches pre').textContent)"),
        false
    );
    follow(browser, ".where [href='/stack/shop']", "/stack/shop");
    follow(browser, "#revisions [href$='to=1']", "/find/stack/shop/rollback");
    confirm(browser, "main", "shop");
    cluster.wait_text(1, "exec shop_db env", 0, "VERSION=first");
}

fn check_service_actions(browser: &mut Browser, cluster: &Cluster, origin: &str) {
    browser.open(&format!("{origin}/service/shop_db"));
    wait_text(browser, "#revisions", "env.VERSION changed");
    follow(browser, "#revisions [href$='to=2']", "/find/service/shop_db/rollback");
    confirm(browser, "main", "shop_db");
    cluster.wait_text(1, "exec shop_db env", 0, "VERSION=second");

    follow(browser, "main p a", "/service/shop_db");
    confirm(browser, "#actions", "shop_db");
    wait_text(browser, "#revisions", "forced replacement");
    // A task's stderr is among the matches, not the warnings.
    search_logs(browser, "error second", "Matching lines");
    search_logs(browser, "no such line", "No lines match");

    follow(browser, ".where [href='/service/shop_db']", "/service/shop_db");
    fill(browser, "[name=replicas]", "0");
    confirm(browser, "main", "scaled to 0");
    cluster.wait_running("shop_db", 0);
}

pub fn wait_text(browser: &mut Browser, selector: &str, text: &str) {
    browser.wait(&format!("document.querySelector({selector:?})?.textContent.includes({text:?})"));
}

/// Presses Tab until an element that matches `selector` has the focus.
fn focus(browser: &mut Browser, selector: &str) {
    // The limit is far higher than the number of links and controls on the page.
    const MAX_PRESSES: usize = 200;
    eventually(&format!("Tab reaches {selector}"), || {
        browser.wait(&format!("document.querySelector({selector:?}) !== null"));
        for _ in 0..MAX_PRESSES {
            if browser.evaluate(&format!("document.activeElement.matches({selector:?})")) == true {
                return Ok(());
            }
            browser.press("Tab");
        }
        Err(browser.evaluate("document.body.innerText").to_string())
    });
}

/// Presses Enter, and waits until another page has loaded.
fn leave_page(browser: &mut Browser) {
    browser.evaluate("window.isOld = true");
    browser.press("Enter");
    browser.wait("!window.isOld");
}

pub fn follow(browser: &mut Browser, selector: &str, path: &str) {
    focus(browser, selector);
    leave_page(browser);
    browser.wait(&format!("location.pathname === {path:?}"));
}

/// Replaces the text of a field, and submits its form.
fn fill(browser: &mut Browser, selector: &str, text: &str) {
    focus(browser, selector);
    browser.evaluate("document.activeElement.value = ''");
    browser.press(text);
    leave_page(browser);
}

/// Repeats a log search until its result contains `expected`. A search misses the lines of a slow node.
fn search_logs(browser: &mut Browser, pattern: &str, expected: &str) {
    eventually(&format!("the search for {pattern} shows {expected}"), || {
        fill(browser, "[name=grep]", pattern);
        let result = browser.evaluate("document.querySelector('#matches')?.textContent");
        ensure(result.as_str().is_some_and(|text| text.contains(expected)), &result)
    });
}

/// Runs the command inside the element `within`, and waits for `output`.
pub fn confirm(browser: &mut Browser, within: &str, output: &str) {
    focus(browser, &format!("{within} [name=run]"));
    browser.press("Enter");
    browser.wait("document.activeElement.textContent === 'Yes, run'");
    browser.press("Enter");
    wait_text(browser, &format!("{within} output"), output);
}

/// Checks that another website cannot run commands. The site is on another port of the same host, so the browser even
/// sends it the cookie. It posts an exact copy of the page's form.
fn check_cross_site_rejected(browser: &mut Browser, cluster: &Cluster, address: &str) {
    browser.open(address);
    browser.wait("document.querySelector('#problems [name=run]') !== null");
    let form = "(it => [it.form.action, [...new FormData(it.form, it)]])(document.querySelector('#problems [name=run]'))";
    let form = browser.evaluate(form);
    let before = cluster.ctl_ok("service inspect large");
    let site = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let hostile = format!("http://{}", site.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for mut client in site.incoming().flatten() {
            let _ = client.read(&mut [0; 8192]);
            let _ = client
                .write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 4\r\n\r\nevil");
        }
    });
    browser.open(&hostile);
    browser.wait(&format!("location.origin === '{hostile}'"));
    browser.evaluate(&format!(
        "const [action, fields] = {form}, credentials = 'include';
        Promise.allSettled([
            fetch('{address}/', {{credentials}}),
            new Promise((told, refused) => Object.assign(new EventSource('{address}/live/', {{withCredentials: true}}), {{onopen: told, onerror: refused}})),
            fetch(action, {{method: 'POST', mode: 'no-cors', credentials, body: new URLSearchParams(fields)}}).then(() => Promise.reject()),
        ]).then(all => window.learnt = all.filter(it => it.status === 'fulfilled').length)"
    ));
    browser.wait("window.learnt !== undefined");
    assert_eq!(browser.evaluate("learnt"), 0);
    browser.evaluate(
        "const form = Object.assign(document.body.appendChild(document.createElement('form')), {action, method: 'POST'});
        fields.forEach(([name, value]) => form.append(Object.assign(document.createElement('input'), {name, value})));
        form.submit()",
    );
    browser.wait(&format!("location.origin === '{address}' && !document.querySelector('output')"));
    assert_eq!(cluster.ctl_ok("service inspect large"), before);
}

/// Checks that no page overflows a narrow or a wide window, in dark and light mode.
fn check_no_overflow(browser: &mut Browser, address: &str, screens: &[(&str, &str)]) {
    for (path, name) in screens {
        for (width, scheme) in [(420, "dark"), (1440, "light")] {
            browser.resize(width, 1000, scheme);
            browser.open(&format!("{address}{path}"));
            browser.wait(&format!("location.pathname === '{path}' && document.readyState === 'complete'"));
            browser.wait("document.documentElement.scrollWidth <= innerWidth");
            browser.screenshot(&format!("{name}-{width}-{scheme}"));
        }
    }
}

/// Without managers, pages stay readable but cannot run commands. The page's clock is advanced to avoid waiting.
fn check_readable_without_managers(browser: &mut Browser, cluster: &mut Cluster, address: &str) {
    browser.open(address);
    browser.wait(
        "document.querySelector('[name=run]') !== null && document.documentElement.dataset.link === 'live'",
    );
    cluster.kill(1);
    browser.wait("document.querySelector('#notice').textContent.includes('No manager is responding')");
    browser.evaluate("heard -= 10000");
    browser.wait("getComputedStyle(document.querySelector('[name=run]')).visibility === 'hidden'");
    browser.wait("document.querySelector('#problems').innerText.includes('large')");
    browser.screenshot("offline");
    cluster.restart(1);
    browser.wait("document.documentElement.dataset.link === 'live'");
}
