//! `swarm-bench dashboard`: the time until the page of a large stack is usable in a real browser.

use std::time::Instant;

use anyhow::Context;
use swarm_tests::e2e::{Browser, Cluster, UiServer};

use super::Report;
use super::process::load_average;
use super::statistics::Timings;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Services in the stack
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=500))]
    services: u32,
    /// Replicas of each service
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=2))]
    replicas: u32,
    /// Page loads
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
}

/// A page is usable when it links to every service, receives live updates and has responded to a search.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let Options { services, replicas, rounds } = *options;
    let mut browser = Browser::start().context("chromium is not installed")?;
    let cluster = Cluster::start(3).with_busybox();
    let service = |number| {
        format!(
            "  s{number}: {{image: 'busybox:1', stop_signal: SIGKILL, deploy: {{replicas: {replicas}}}}}\n"
        )
    };
    let file = format!("name: many\nservices:\n{}", (0..services).map(service).collect::<String>());
    cluster.ctl_ok(&["up", "-f", &cluster.write("compose.yaml", file)]);
    let server = UiServer::start(cluster.ctl_command(1, UiServer::ARGUMENTS));
    browser.open(&server.url);
    browser.wait("document.querySelector('#services') !== null");

    let load = |round| {
        let started = Instant::now();
        browser.open(&format!("{}/stack/many?{round}", server.origin()));
        let links = "document.querySelectorAll('#members a').length";
        browser.wait(&format!("location.search === '?{round}' && {links} === {services} && heardAt !== ''"));
        browser.press("/many_s0");
        browser.wait(
            "listed === 'many_s0' && document.querySelector('#found li')?.dataset.go === '/service/many_s0'",
        );
        started.elapsed()
    };
    let times = Timings::new((0..rounds).map(load).collect()).context("no round")?;
    let slowest_ms = times.percentile_ms(100);
    let size = browser.evaluate("performance.getEntriesByType('navigation')[0].decodedBodySize");
    let page_bytes = size.as_u64().context("the browser reported no page size")?;
    drop(server);
    cluster.ctl_ok("stack rm many");
    cluster.finish();

    let mut report = Report::new(&["STACK PAGE", "FIGURE", "OF"]);
    let details = format!("{services} services, load average {}", load_average());
    report.row("usable after, median", format!("{:.0} ms", times.median_ms()), details);
    report.row("usable after, slowest", format!("{slowest_ms:.0} ms"), format!("{rounds} loads"));
    report.row("size", format!("{} kB", page_bytes / 1_000), String::new());
    report.metric("usable_ms", times.median_ms());
    report.metric("slowest_ms", slowest_ms);
    report.metric("page_bytes", page_bytes);
    Ok(report)
}
