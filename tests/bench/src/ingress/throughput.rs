//! HTTPS requests per second: against other proxies, with rules, and with many routes.
//!
//! wrk and all proxies run in one network namespace, and use the same backend task and ECDSA certificate. The
//! measurements take turns, so that a change in the machine's load affects all of them.

use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use swarm_tests::e2e::{Cluster, RouteClient, eventually, proxy_pids};

use super::wrk::{CONNECTIONS, DOMAIN, Target, Wrk};
use super::{IMAGE, Options, start_cluster};
use crate::Report;
use crate::peers;
use crate::process::load_average;
use crate::statistics::{median, rounded};

const HTTPS_PORT: u16 = 443;
const FEW_ROUTES: usize = 10;
/// The maximum number of routes that one service can have.
const MANY_ROUTES: usize = 1_000;
const START_TIMEOUT: Duration = Duration::from_secs(20);
const START_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The leader takes about 4 s to store or remove the certificates of the added routes, and the proxy reloads meanwhile.
const SETTLE_TIME: std::time::Duration = std::time::Duration::from_secs(5);

/// The user `bench` with the password `bench`: a line of an htpasswd file, and the header that signs in.
const USER: &str = "bench:$2y$10$abcdefghijklmnopqrstuugL4XMdN8R2WL1UJtYOSMfM.Sc/RXryS";
const AUTHORIZATION: &str = "Basic YmVuY2g6YmVuY2g=";
const RULES: &str = "basic-auth=users,allow=10.0.0.0/8,allow=127.0.0.0/8,request-header=X-Site: bench,\
                     response-header=X-Frame-Options: DENY,hsts";

/// One node that serves [`FEW_ROUTES`] routes from one task.
struct Setup {
    cluster: Cluster,
    proxy_pid: i32,
    pem: PathBuf,
    wrk: Wrk,
}

pub fn against_peers(options: &Options, report: &mut Report) -> anyhow::Result<()> {
    let peers = peers::for_throughput();
    let setup = Setup::start()?;
    let task = setup.cluster.wait_running("web", 1).remove(0);
    let backend = format!("{}:80", task.address);
    let mut proxies = vec![("swarm", Target::hosts(HTTPS_PORT, 1))];
    let mut running = Vec::new();
    for peer in &peers {
        let target = Target::hosts(peer.port, 1);
        let values = [("@PEM@", setup.pem.display().to_string()), ("@BACKEND@", backend.clone())];
        let process = peer.start(setup.proxy_pid, setup.cluster.directory(), &values)?;
        setup
            .warm_up(target)
            .with_context(|| format!("{} is not ready:\n{}", peer.program.name, process.output()))?;
        proxies.push((peer.program.name, target));
        running.push(process);
    }

    let rates = setup.measure_in_turns(options, &proxies)?;
    drop(running);
    setup.cluster.finish();

    for ((name, _), rates) in proxies.iter().zip(&rates) {
        report_rates(report, name, rates);
    }
    for (peer, theirs) in peers.iter().zip(&rates[1..]) {
        report_ratio(report, &format!("vs_{}", peer.program.name), &rates[0], theirs);
    }
    Ok(())
}

/// Both routes get the same requests, with the credentials.
pub fn with_rules(options: &Options, report: &mut Report) -> anyhow::Result<()> {
    let setup = Setup::start()?;
    let cluster = &setup.cluster;
    cluster.ctl_ok(&["secret", "create", "users", &cluster.write("users", USER)]);
    let route = format!("{}:80,tls-secret=tls,{RULES}", host(FEW_ROUTES));
    cluster.ctl_ok(&["service", "update", "--route-add", &route, "web"]);
    let target =
        |first_host| Target { first_host, authorization: AUTHORIZATION, ..Target::hosts(HTTPS_PORT, 1) };
    let targets = [("plain", target(0)), ("rules", target(FEW_ROUTES))];
    targets.iter().try_for_each(|(_, target)| setup.warm_up(*target))?;
    let anonymous = Target { authorization: "", ..target(FEW_ROUTES) };
    anyhow::ensure!(setup.wrk.warm_up(anonymous).is_err(), "the route is open without a password");
    let rates = setup.measure_in_turns(options, &targets)?;
    setup.cluster.finish();

    report_rates(report, "plain", &rates[0]);
    report_rates(report, "rules", &rates[1]);
    report_ratio(report, "rules_vs_plain", &rates[1], &rates[0]);
    Ok(())
}

pub fn with_many_routes(options: &Options, report: &mut Report) -> anyhow::Result<()> {
    let setup = Setup::start()?;
    let cluster = &setup.cluster;
    let measure = |hosts: usize| -> anyhow::Result<f64> {
        let target = Target::hosts(HTTPS_PORT, hosts);
        setup.warm_up(target)?;
        setup.wrk.requests_per_second(target, options.seconds)
    };
    let add = route_flags("--route-add", FEW_ROUTES..MANY_ROUTES);
    let remove: Vec<String> =
        (FEW_ROUTES..MANY_ROUTES).map(|it| format!("--route-rm {}", host(it))).collect();
    let (mut few, mut many) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        few.push(measure(FEW_ROUTES)?);
        cluster.ctl_ok(&format!("service update {add} web"));
        wait_for_http_status(cluster, MANY_ROUTES - 1, 308);
        std::thread::sleep(SETTLE_TIME);
        many.push(measure(MANY_ROUTES)?);
        cluster.ctl_ok(&format!("service update {} web", remove.join(" ")));
        wait_for_http_status(cluster, MANY_ROUTES - 1, 404);
        std::thread::sleep(SETTLE_TIME);
    }
    setup.cluster.finish();

    report_rates(report, &format!("routes_{FEW_ROUTES}"), &few);
    report_rates(report, &format!("routes_{MANY_ROUTES}"), &many);
    report_ratio(report, &format!("routes_{MANY_ROUTES}_vs_{FEW_ROUTES}"), &many, &few);
    Ok(())
}

impl Setup {
    fn start() -> anyhow::Result<Self> {
        let cluster = start_cluster(1);
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = rcgen::CertificateParams::new([format!("*.{DOMAIN}")])?.self_signed(&key)?;
        let pem = cluster.write("tls.pem", format!("{}{}", certificate.pem(), key.serialize_pem()));
        cluster.ctl_ok(&["secret", "create", "tls", &pem]);
        let routes = route_flags("--route", 0..FEW_ROUTES);
        cluster.ctl_ok(&format!("service create --name web --stop-signal KILL {routes} {IMAGE}"));
        wait_for_http_status(&cluster, 0, 308);
        let proxy_pid = *proxy_pids(&cluster, 1).first().context("proxy process not found")?;
        let wrk = Wrk::new(proxy_pid, cluster.directory())?;
        let setup = Self { cluster, proxy_pid, pem: pem.into(), wrk };
        setup.warm_up(Target::hosts(HTTPS_PORT, FEW_ROUTES))?;
        Ok(setup)
    }

    /// Returns each target's rate in each round.
    fn measure_in_turns(
        &self,
        options: &Options,
        targets: &[(&'static str, Target)],
    ) -> anyhow::Result<Vec<Vec<f64>>> {
        let mut rates = vec![Vec::new(); targets.len()];
        for round in 0..usize::from(options.rounds) {
            // Each round starts with a different target.
            for index in (0..targets.len()).map(|turn| (round + turn) % targets.len()) {
                let (name, target) = targets[index];
                rates[index].push(self.wrk.requests_per_second(target, options.seconds).context(name)?);
            }
        }
        Ok(rates)
    }

    /// Warms up the target, retrying while the proxy starts.
    fn warm_up(&self, target: Target) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let result = self.wrk.warm_up(target);
            if result.is_ok() || Instant::now() > deadline {
                return result;
            }
            std::thread::sleep(START_POLL_INTERVAL);
        }
    }
}

fn host(number: usize) -> String {
    format!("r{number}.{DOMAIN}")
}

fn route_flags(flag: &str, numbers: Range<usize>) -> String {
    numbers.map(|it| format!("{flag} {}:80,tls-secret=tls", host(it))).collect::<Vec<_>>().join(" ")
}

/// Waits until host `number` returns `status` over plain HTTP: 308 if the host has a route, and otherwise 404.
fn wait_for_http_status(cluster: &Cluster, number: usize, status: u16) {
    eventually("the proxy has the current routes", || {
        let response = RouteClient::http(cluster.address(1), &host(number)).get("/")?;
        if response.status == status { Ok(()) } else { Err(format!("{response:?}")) }
    });
}

fn report_rates(report: &mut Report, name: &str, rates: &[f64]) {
    let rate = median(rates.to_vec()).round();
    let conditions = format!("{CONNECTIONS} connections, load average {}", load_average());
    report.row(name, format!("{rate} requests/s"), conditions);
    report.metric(format!("{name}_requests_per_second"), rate);
    report.metric(format!("{name}_rounds"), rates.to_vec());
}

/// Reports the median of the ratios within each round.
fn report_ratio(report: &mut Report, name: &str, rates: &[f64], baseline: &[f64]) {
    let ratio = rounded(median(rates.iter().zip(baseline).map(|(rate, base)| rate / base).collect()));
    report.row(name, format!("ratio {ratio:.2}"), format!("median of {} rounds", rates.len()));
    report.metric(name, ratio);
}
