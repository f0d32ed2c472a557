//! Runs the example shop on three hosts while customers place orders at each host. Deploys and updates the shop, kills
//! the hosts one by one and all at once, and moves the database. No confirmed order may be lost.

pub(super) mod customers;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::Report;
use super::statistics::{Timings, rounded};
use customers::Customers;
use swarm_tests::e2e::{Cluster, eventually};

pub(super) const LIST_ORDERS: &str =
    "PGPASSWORD=$(cat /run/secrets/database-password) psql -h /tmp -U shop -Atc 'select article from orders'";
const NODES: u16 = 3;
/// The wait after a fault, long enough for orders to succeed again.
const RECOVERY_WAIT: Duration = Duration::from_secs(12);
/// The interval at which the status is printed while waiting for recovery.
const STATUS_PRINT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Archive with the image debian:bookworm-slim, where Docker Hub is not to be asked
    #[arg(long, value_name = "FILE")]
    base: Option<PathBuf>,
    /// Deployments in a row, each with another image of the web application
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    deployments: u32,
    /// How often all hosts lose their power
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    power_cuts: u32,
}

struct Shop {
    cluster: Cluster,
    source: PathBuf,
    report: Report,
}

/// Fails if a request fails during a deployment, or if an order is lost.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::with_managers(NODES, NODES);
    if let Some(base) = &options.base {
        cluster.ctl_ok(&["image", "load", "-i", base.to_str().context("a path in UTF-8")?]);
    }
    let source = copy_example(&cluster)?;
    let mut shop = Shop { cluster, source, report: Report::new(&["SHOP", "FIGURE", "OF"]) };
    shop.deploy()?;
    let customers = Customers::start(&shop.cluster, NODES);
    shop.update(&customers, options.deployments)?;
    (1..=NODES).for_each(|node| shop.kill_host(&customers, node));
    shop.move_database(&customers);
    (1..=options.power_cuts).for_each(|number| shop.cut_power(number));
    let confirmed = customers.stop();
    shop.check_orders(&confirmed)?;
    shop.ctl("down --volumes")?;
    shop.cluster.finish();
    Ok(shop.report)
}

pub(super) fn copy_example(cluster: &Cluster) -> anyhow::Result<PathBuf> {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/examples/shop");
    ensure!(
        Command::new("cp").arg("-r").arg(example).arg(cluster.directory()).status()?.success(),
        "no copy"
    );
    Ok(cluster.directory().join("shop"))
}

impl Shop {
    /// Runs `swarmctl` in the shop's project directory, and returns the elapsed time.
    fn ctl(&self, arguments: &str) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let output = self.cluster.ctl_command(1, arguments).current_dir(&self.source).output()?;
        ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(started.elapsed())
    }

    fn report_time(&mut self, label: &str, metric: &str, time: Duration, details: String) {
        self.report.row(label, format!("{:.2} s", time.as_secs_f64()), details);
        self.report.metric(metric, rounded(time.as_secs_f64()));
    }

    fn deploy(&mut self) -> anyhow::Result<()> {
        self.report_time("up, with all its builds", "first_s", self.ctl("up")?, String::new());
        self.ctl("down --volumes")?;
        self.report_time("up, images are there", "up_s", self.ctl("up")?, "with a new database".to_owned());
        self.report_time("up, nothing changed", "unchanged_s", self.ctl("up")?, String::new());
        Ok(())
    }

    fn update(&mut self, customers: &Customers, deployments: u32) -> anyhow::Result<()> {
        let (started, mut times) = (Instant::now(), Vec::new());
        for version in 0..deployments {
            std::fs::write(self.source.join("web/version"), version.to_string())?;
            times.push(self.ctl("up")?);
        }
        let (orders, failed) = customers.orders_since(started);
        ensure!(failed.is_empty(), "of {orders} orders these failed during deployments: {failed:?}");
        let median = Duration::from_secs_f64(Timings::new(times).context("no deployment")?.median_s());
        self.report_time(
            "up, another image, median",
            "update_s",
            median,
            format!("{deployments} times, {orders} orders, 0 failed"),
        );
        Ok(())
    }

    fn database_node(&self) -> String {
        self.cluster.wait_running("shop_db", 1).remove(0).node
    }

    fn kill_host(&mut self, customers: &Customers, node: u16) {
        let hosted =
            |service| self.cluster.running(service).iter().any(|task| task.node == format!("node-{node}"));
        let hosted: Vec<&str> = ["shop_db", "shop_cache"].into_iter().filter(|it| hosted(it)).collect();
        let mut since = Instant::now();
        self.cluster.cut_power(node);
        std::thread::sleep(RECOVERY_WAIT);
        let others: Vec<u16> = (1..=NODES).filter(|other| *other != node).collect();
        let (label, gap) = if hosted.contains(&"shop_db") {
            since = Instant::now();
            self.cluster.restart(node);
            self.wait_healthy();
            ("is back, until orders are answered", customers.longest_gap(since, &others))
        } else {
            let gap = customers.longest_gap(since, &others);
            self.cluster.restart(node);
            self.wait_healthy();
            ("is killed, the others answer no order for", gap)
        };
        self.report_time(&format!("node-{node} {label}"), &format!("node_{node}_s"), gap, hosted.join(" "));
    }

    fn move_database(&mut self, customers: &Customers) {
        let (since, to) =
            (Instant::now(), if self.database_node() == "node-1" { "node-2" } else { "node-1" });
        self.cluster.ctl_ok(&["volume", "move", "shop_database", to]);
        self.wait_healthy();
        let gap = customers.longest_gap(since, &(1..=NODES).collect::<Vec<_>>());
        self.report_time("its database moves, no order for", "move_s", gap, String::new());
    }

    fn cut_power(&mut self, number: u32) {
        (1..=NODES).for_each(|node| self.cluster.cut_power(node));
        let since = Instant::now();
        (1..=NODES).for_each(|node| self.cluster.restart(node));
        self.wait_healthy();
        let metric = format!("power_cut_{number}_s");
        self.report_time("all hosts boot, until all is well", &metric, since.elapsed(), String::new());
    }

    /// Waits until the cluster is healthy and all replicas run. Prints the status periodically.
    fn wait_healthy(&self) {
        let mut next_print = Instant::now() + STATUS_PRINT_INTERVAL;
        eventually("all is well, and all replicas run", || {
            let status = self.cluster.ctl("status");
            let services = self.cluster.ctl("service ls --format '{{.Name}} {{.Replicas}}'").stdout;
            let all_running = ["shop_web 3/3", "shop_db 1/1"].iter().all(|it| services.contains(it));
            if next_print <= Instant::now() {
                next_print += STATUS_PRINT_INTERVAL;
                eprintln!("{}{}{services}", status.stdout, status.stderr);
            }
            if status.code == 0 && all_running { Ok(()) } else { Err(format!("{status:?} {services}")) }
        });
    }

    fn check_orders(&mut self, confirmed: &[String]) -> anyhow::Result<()> {
        let stored = self.cluster.ctl_ok(&["exec", "shop_db", "sh", "-c", LIST_ORDERS]);
        let stored: std::collections::BTreeSet<&str> = stored.lines().collect();
        let lost: Vec<_> = confirmed.iter().filter(|order| !stored.contains(order.as_str())).collect();
        ensure!(lost.is_empty(), "these orders were confirmed, and are lost: {lost:?}");
        self.report.row("orders lost", "0".to_owned(), confirmed.len().to_string());
        Ok(())
    }
}
