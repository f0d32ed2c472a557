//! The memory of an idle proxy with its supervisor, and the number of proxies on a node without routes.

use std::time::Duration;

use anyhow::Context;
use swarm_tests::e2e::{eventually, proxy_pids};

use super::{IMAGE, ready_client, start_cluster};
use crate::Report;
use crate::statistics::rounded;

const IDLE_TIME: Duration = Duration::from_secs(3);

pub fn measure(report: &mut Report) -> anyhow::Result<()> {
    let cluster = start_cluster(1);
    cluster.ctl_ok(&format!("service create --name web --stop-signal KILL {IMAGE}"));
    let without_routes = proxy_pids(&cluster, 1).len();
    report.row("proxies without routes", without_routes.to_string(), "one service".to_owned());
    report.metric("proxies_without_routes", without_routes);

    cluster.ctl_ok("service update --route-add shop.test:80 web");
    drop(ready_client(&cluster, 1, "shop.test"));
    std::thread::sleep(IDLE_TIME);
    let proxy = u64::try_from(*proxy_pids(&cluster, 1).first().context("proxy process not found")?)?;
    let supervisor = proc_number(proxy, "status", "PPid:")?;
    for (name, field) in [("pss", "Pss:"), ("anonymous", "Anonymous:")] {
        let mib = |pid: u64| proc_number(pid, "smaps_rollup", field).map(|kib| rounded(kib as f64 / 1024.0));
        let (proxy_mib, supervisor_mib) = (mib(proxy)?, mib(supervisor)?);
        let total = rounded(proxy_mib + supervisor_mib);
        let parts = format!("proxy {proxy_mib} MiB, supervisor {supervisor_mib} MiB");
        report.row(&format!("idle memory, {name}"), format!("{total} MiB"), parts);
        report.metric(format!("idle_{name}_mib"), total);
    }

    cluster.ctl_ok("service update --route-rm shop.test web");
    eventually("the proxy stops after its last route is removed", || {
        let pids = proxy_pids(&cluster, 1);
        if pids.is_empty() { Ok(()) } else { Err(format!("{pids:?}")) }
    });
    cluster.finish();
    Ok(())
}

/// The number after `field` in `/proc/PID/FILE`.
fn proc_number(pid: u64, file: &str, field: &str) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/{file}");
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let number = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
    Ok(number.with_context(|| format!("{field} not found in {path}"))?.parse()?)
}
