//! Applies each fault to each of three managers in turn, and compares the outages with `capacity` and `status`.

use std::collections::BTreeMap;
use std::time::Instant;

use jiff::Timestamp;
use serde_json::Value;
use swarm_tests::e2e::{Cluster, poll_until};

use super::client::{Site, Visit};
use super::files::{self, Release};
use super::outage::{Outage, VISITOR_TIMEOUT, measure};
use super::{Event, Options, examples, hosts};
use crate::Report;
use crate::statistics::rounded;

pub const SERVERS: u16 = 3;
const STACKS: [&str; 2] = ["plain", "warm"];
const SECONDS_PER_DAY: i64 = 86_400;

pub struct Losses<'a> {
    pub cluster: Cluster,
    pub rate: u32,
    pub report: &'a mut Report,
    figures: BTreeMap<&'static str, f64>,
}

pub fn run(options: &Options, events: &[Event], report: &mut Report) -> anyhow::Result<()> {
    let cluster = hosts::start(options.programs.as_deref(), SERVERS, SERVERS);
    files::images()?.iter().for_each(|image| drop(cluster.load(image)));
    let mut losses = Losses { cluster, rate: options.rate, report, figures: BTreeMap::new() };
    let faults = events.strip_suffix(&[Event::Patroni]).unwrap_or(events);
    let stacks = STACKS.into_iter().filter(|_| !faults.is_empty());
    for stack in stacks.clone() {
        hosts::up(&losses.cluster, stack, &files::pooled_compose_file(stack, stack == "warm"), "--monitor")
            .assert_code(0);
    }
    for (event, node) in faults.iter().flat_map(|it| (1..=SERVERS).map(move |node| (*it, node))) {
        losses.lose(event, node);
        options.logs.iter().for_each(|it| losses.cluster.copy_logs(&it.join("losses")));
    }
    stacks.for_each(|stack| drop(losses.cluster.ctl_ok(&["stack", "rm", stack])));
    if events.contains(&Event::Patroni) {
        examples::run(&mut losses);
    }
    losses.cluster.finish();
    for (name, value) in losses.figures {
        report.row("summary", name.to_owned(), rounded(value).to_string());
        report.metric(name, rounded(value));
    }
    Ok(())
}

impl Losses<'_> {
    /// Keeps the worst value of a figure.
    pub fn record(&mut self, name: &'static str, value: f64) {
        let worst = self.figures.entry(name).or_default();
        *worst = worst.max(value);
    }

    pub fn await_health(&self) {
        self.cluster.wait_voting(SERVERS.into());
        self.cluster.wait_output(1, "status", |it| it.code == 0);
    }

    fn json(&self, node: u16, command: &str) -> Value {
        let [value]: [Value; 1] =
            serde_json::from_str(&self.cluster.ctl_at(node, &format!("{command} --format json")).stdout)
                .unwrap_or_default();
        value
    }

    fn lose(&mut self, event: Event, node: u16) {
        event.announce();
        let (entry, name) = (node % SERVERS + 1, format!("node-{node}"));
        let address = self.cluster.endpoint(entry, 80).into();
        let sites = STACKS.map(|it| Site { stack: it.to_owned(), address, timeout: VISITOR_TIMEOUT });
        sites.iter().for_each(|it| it.wait_serving(Release::First));
        let capacity = poll_until(
            "every outage is bounded",
            || self.json(1, "capacity"),
            |it| {
                items(&it["Nodes"]).count() == usize::from(SERVERS)
                    && items(&it["Nodes"])
                        .flat_map(|it| items(&it["Outages"]))
                        .all(|it| it["Seconds"].is_u64())
            },
        );
        let has_data = self.cluster.running("warm_db")[0].node == name;
        let outages = measure(&sites, self.rate, || inject(&mut self.cluster, event, node, entry));
        let status = self.json(entry, "status");
        self.repair(event, node);
        let stored = self.cluster.ctl_ok("exec warm_db psql -Atc 'table orders'");
        for (stack, outage) in STACKS.into_iter().zip(&outages) {
            let lost = if stack == "warm" { outage.lost_writes(&stored) } else { Vec::new() };
            let unreported = lost.iter().filter(|it| !is_reported(it, &status)).count();
            let mut errors = Vec::from_iter(
                (unreported > 0).then(|| format!("{unreported} lost writes are not reported")),
            );
            let causes = status["Problems"].to_string();
            errors.extend(
                (!causes.contains(&name) || event >= Event::FrozenDisk && !causes.contains("disk"))
                    .then(|| format!("status omits the fault: {causes}")),
            );
            let (seconds, has_data) =
                (outage.seconds().unwrap_or(f64::INFINITY), has_data && stack == "warm");
            if event == Event::PowerCut {
                let mut forecasts = items(&capacity["Nodes"])
                    .filter(|it| it["Hostname"] == *name)
                    .flat_map(|it| items(&it["Outages"]));
                errors.extend(wrong_forecast(
                    forecasts.find(|it| it["Service"] == *format!("{stack}_nginx")),
                    outage,
                    has_data,
                ));
                self.record(if has_data { "warm_outage_s" } else { "stateless_outage_s" }, seconds);
            }
            self.record("worst_outage_s", seconds);
            self.record("unreported_lost_writes", unreported as f64);
            outage.add_row(self.report, [&format!("{event} {name}"), stack], lost.len(), errors);
        }
    }

    pub fn repair(&mut self, event: Event, node: u16) {
        match event {
            Event::Partition => self.cluster.reconnect(node),
            Event::FrozenDisk => self.cluster.disk(node).set_frozen(false).expect("the disk thaws"),
            _ => {
                self.cluster.cut_power(node);
                self.cluster.disk(node).recover().expect("the disk is mounted again");
                self.cluster.restart(node);
            }
        }
        self.await_health();
    }
}

/// A site may survive on a dead disk for a while, so those faults last until the node's tasks are replaced.
pub fn inject(cluster: &mut Cluster, event: Event, node: u16, entry: u16) {
    match event {
        Event::Partition => cluster.cut_off(node),
        Event::FrozenDisk => cluster.disk(node).set_frozen(true).expect("the disk freezes"),
        Event::ReadOnlyDisk => cluster.disk(node).abort().expect("the disk fails"),
        _ => {
            cluster.cut_off(node);
            cluster.disk(node).abort().expect("the disk drops its unwritten data");
            cluster.cut_power(node);
        }
    }
    if event >= Event::FrozenDisk {
        let tasks = format!("node ps node-{node} --format {{{{.DesiredState}}}}");
        cluster.wait_output(entry, &tasks, |it| it.code == 0 && !it.stdout.contains("Running"));
        cluster.wait_output(entry, "status", |it| it.code == 1);
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Compares the kind of the outage. Its length depends on the machine's load, and has its own figures.
fn wrong_forecast(forecast: Option<&Value>, outage: &Outage, has_data: bool) -> Option<String> {
    let is_right = forecast.map_or(outage.seconds() == Some(0.0), |it| (it["Loss"] != "") == has_data);
    (!is_right).then(|| format!("capacity predicted {forecast:?}"))
}

/// Whether the write was made between the two times of day in a notice about a failover.
fn is_reported(visit: &Visit, status: &Value) -> bool {
    let second = |at: Instant| (Timestamp::now() - at.elapsed()).as_second();
    items(&status["Notices"]).filter_map(|it| it["Cause"].as_str()).any(|cause| {
        let times = cause.split(' ').filter_map(|it| jiff::civil::Time::strptime("%H:%M:%S", it).ok());
        let times: Vec<_> = times.map(|it| it.duration_since(jiff::civil::Time::MIN).as_secs()).collect();
        let [since, until] = times[..] else { return false };
        (second(visit.due)..=second(visit.ended))
            .any(|at| (at - since).rem_euclid(SECONDS_PER_DAY) < (until - since).rem_euclid(SECONDS_PER_DAY))
    })
}
