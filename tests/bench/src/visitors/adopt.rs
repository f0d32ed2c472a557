//! Moves nginx, an application and PostgreSQL from Docker into the cluster and back, while visitors write.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;
use swarm_tests::docker_engine::DockerEngine;
use swarm_tests::e2e::{self, Cluster, output};
use swarm_tests::programs::{COMPOSE, DOCKER, Program};

use super::client::{Site, Visit};
use super::files::{PROGRAM_MOUNT, Release, image_name, images};
use crate::Report;
use crate::process::load_average;
use crate::statistics::rounded;

const PORT: u16 = 8000;
const REQUESTS_PER_SECOND: u32 = 40;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The size of the database
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    mib: u32,
}

pub fn programs() -> Vec<Program> {
    [&DOCKER[..], &[COMPOSE], &super::PROGRAMS[..5]].concat()
}

struct Run<'a> {
    cluster: &'a Cluster,
    docker: &'a DockerEngine,
    site: Site,
    acknowledged: BTreeSet<String>,
}

/// As a stack, the site has a secret, and publishes its port in host mode, because Swarm's routing mesh needs IPVS.
fn compose_file(is_stack: bool) -> String {
    let service = |program, needs: &[&str]| json!({"image": image_name(program, Release::First), "restart": "always", "volumes": [PROGRAM_MOUNT], "depends_on": needs});
    let mut all = json!({
        "web": service("nginx", &["app"]), "app": service("shop", &["db", "cache"]), "db": service("postgres", &[]),
        "cache": service("redis", &[]),
    });
    all["web"]["ports"] =
        json!([{"target": PORT, "published": PORT, "mode": if is_stack { "host" } else { "ingress" }}]);
    (all["db"]["user"], all["db"]["stop_signal"]) = (json!("postgres"), json!("SIGINT"));
    all["db"]["volumes"] = json!([PROGRAM_MOUNT, "db:/data"]);
    let mut file = json!({"version": "3.8", "services": all, "volumes": {"db": {}}});
    if is_stack {
        (file["secrets"], file["services"]["app"]["secrets"]) =
            (json!({"key": {"external": true}}), json!(["key"]));
        ["web", "app", "db", "cache"]
            .iter()
            .for_each(|it| file["services"][it]["deploy"] = json!({"endpoint_mode": "dnsrr"}));
    }
    file.to_string()
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::with(e2e::Options { nodes: 1, has_docker: true, ..Default::default() });
    let docker = DockerEngine::beside(&cluster, 1)?;
    images()?.iter().try_for_each(|it| docker.load(&it.write(cluster.directory())))?;
    let site = Site {
        stack: "shop".to_owned(),
        address: cluster.endpoint(1, PORT).into(),
        timeout: Duration::from_secs(2),
    };
    let mut run = Run { cluster: &cluster, docker: &docker, site, acknowledged: BTreeSet::new() };
    let mut report = Report::new(&["STEP", "DOWNTIME", "OF"]);
    let file = cluster.write("compose.yaml", compose_file(false));
    let compose = |arguments: &[&str]| {
        let mut command = docker.compose();
        command.args(["-p", "shop", "-f", &file]).args(arguments);
        command
    };
    output(&mut compose(&["up", "--detach"]))?;
    run.site.wait_serving(Release::First);
    let rows = options.mib << 10;
    run.query(&format!(
        "create table filler as select repeat(md5(g::text), 30) from generate_series(1, {rows}) g"
    ))?;
    run.query("checkpoint")?;
    let restart = run.measure("docker compose restart", &mut compose(&["restart"]), &mut report)?;
    let mut worst = run.move_in_and_back("compose", restart, &mut report)?;
    output(&mut compose(&["down"]))?;
    docker.run(&format!("swarm init --advertise-addr {}", cluster.address(1)))?;
    docker.run(&format!("secret create key {}", cluster.write("key", "sesame")))?;
    docker.run(&format!(
        "stack deploy --resolve-image never -c {} shop",
        cluster.write("compose.yaml", compose_file(true))
    ))?;
    run.site.wait_serving(Release::First);
    worst = worst.max(run.move_in_and_back("stack", restart, &mut report)?);
    let stored = run.query("select item from orders")?;
    let stored = BTreeSet::from_iter(stored.lines());
    let lost = run.acknowledged.iter().filter(|it| !stored.contains(it.as_str())).count();
    let size = run.query("select pg_size_pretty(pg_database_size('postgres'))")?;
    report.row(
        "lost writes",
        lost.to_string(),
        format!("{} acknowledged; the database has {}", run.acknowledged.len(), size.trim()),
    );
    report.metric("lost_writes", lost);
    report.metric("extra_downtime_s", rounded(worst));
    Ok(report)
}

impl Run<'_> {
    fn query(&self, statement: &str) -> anyhow::Result<String> {
        let database = self.docker.run("ps -q --filter volume=shop_db")?;
        output(self.docker.client().args(["exec", database.trim(), "psql", "-Atc", statement]))
    }

    /// Returns the larger of the two downtimes, less `baseline`.
    fn move_in_and_back(&mut self, kind: &str, baseline: f64, report: &mut Report) -> anyhow::Result<f64> {
        let mut worst = f64::MIN;
        for (direction, flags) in
            [("in", format!("-f '{}'", self.cluster.path("compose.yaml"))), ("back", "--undo".to_owned())]
        {
            let mut command = self.cluster.ctl_command(1, &format!("adopt --yes shop {flags}"));
            let extra =
                self.measure(&format!("{kind}, {direction}"), command.stderr(Stdio::inherit()), report)?
                    - baseline;
            report.metric(format!("{kind}_{direction}_extra_downtime_s"), rounded(extra));
            worst = worst.max(extra);
        }
        Ok(worst)
    }

    /// Returns the seconds from the last answer before the first failed request to the first answer after the last one.
    fn measure(&mut self, step: &str, command: &mut Command, report: &mut Report) -> anyhow::Result<f64> {
        let (site, visits, started) = (&self.site, &Mutex::new(Vec::<Visit>::new()), Instant::now());
        std::thread::scope(|scope| {
            let (_running, stop) = std::sync::mpsc::channel();
            scope.spawn(move || site.send_visitors(REQUESTS_PER_SECOND, &stop, &|it| visits.lock().push(it)));
            std::thread::sleep(Duration::from_secs(1));
            output(command)?;
            site.wait_serving(Release::First);
            std::thread::sleep(Duration::from_secs(2));
            anyhow::Ok(())
        })?;
        let (good, failed): (Vec<_>, Vec<_>) = visits.lock().drain(..).partition(|it| it.result.is_ok());
        let (first, last) = (failed.iter().map(|it| it.due).min(), failed.iter().map(|it| it.due).max());
        let from = good.iter().map(|it| it.due).filter(|it| Some(*it) < first).max().unwrap_or(started);
        let to = good
            .iter()
            .filter(|it| Some(it.due) > last)
            .map(|it| it.ended)
            .min()
            .unwrap_or_else(Instant::now);
        let seconds = (to - from).as_secs_f64();
        self.acknowledged.extend(good.into_iter().filter_map(|it| it.key));
        let details = format!(
            "{:.0?} in all, {} failed requests, load average {}",
            started.elapsed(),
            failed.len(),
            load_average()
        );
        report.row(step, format!("{seconds:.2} s"), details);
        Ok(seconds)
    }
}
