//! Waits for the services of a rebuilt cluster, and prints what was lost and what is left to do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use swarm_model::SystemFields;
use swarm_proto::v1;

use super::volumes::{Outcome, Outcomes};
use crate::cli::RebuildArgs;
use crate::commands::doctor::hostname;
use crate::commands::node_drain::format_names;
use crate::commands::overview::backups::writable_binds;
use crate::commands::recovery::source::ClusterBackup;
use crate::connection::client::Client;
use crate::display::output::{rfc3339, time_ago};
use crate::failure::{Failure, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long all services must stay ready, so that one that exits at once does not pass.
const STABLE_PERIOD: Duration = Duration::from_secs(1);

pub async fn print_nodes(manager: &Client, rebuild: &v1::Rebuild) -> Result<()> {
    for node in manager.list_nodes().await? {
        let former =
            rebuild.former_nodes.iter().filter(|it| rebuild.replacements.get(&it.id) == Some(&node.id));
        let former: Vec<&str> = former.map(hostname).collect();
        let met = node
            .spec
            .as_ref()
            .and_then(|it| it.labels.met_constraints())
            .map(|it| format!(", and also meets {it}"));
        if !former.is_empty() {
            println!("{} replaces {}{}", hostname(&node), former.join(", "), met.unwrap_or_default());
        }
    }
    Ok(())
}

pub async fn finish(
    manager: &Client,
    backup: &ClusterBackup,
    rebuild: &v1::Rebuild,
    outcomes: &Outcomes,
    args: &RebuildArgs,
) -> Result<()> {
    let services = manager.list_services().await?;
    let blocked = blocked_services(&services, rebuild, backup.lacks_images());
    let unready = wait_for_services(manager, &blocked, args.wait_timeout).await?;
    print_losses(backup, rebuild, outcomes, &services);
    print_dns(manager, rebuild, &services).await?;
    println!(
        "\n{:?} is now the current context. No backup schedule runs yet, and no backup is deleted.",
        args.name
    );
    println!("When you are sure that the original cluster no longer runs: swarmctl cluster confirm-rebuild");
    if manager.get_cluster().await?.autolock {
        println!("Autolock is enabled. Read the key before a manager restarts: swarmctl cluster unlock-key");
    }
    let failed = outcomes.iter().filter_map(|(volume, outcome)| match outcome {
        Outcome::Failed(reason) => Some(format!("volume {} is not restored: {reason}", volume.name)),
        _ => None,
    });
    let causes: Vec<String> = failed
        .chain((!unready.is_empty()).then(|| format!("not ready: {}", format_names(&unready))))
        .collect();
    if causes.is_empty() {
        return Ok(());
    }
    Err(Failure::failed("the cluster is only partly rebuilt")
        .cause(causes.join("\n       "))
        .hint("swarmctl status shows the fixes; then repeat this command to resume"))
}

/// Returns the services that need an operator's help, so that waiting for them is useless.
fn blocked_services(services: &[v1::Service], rebuild: &v1::Rebuild, lacks_images: bool) -> BTreeSet<String> {
    let mut blocked = BTreeSet::new();
    loop {
        let is_blocked = |service: &&v1::Service| {
            service.data.iter().any(|it| rebuild.replacements.contains_key(&it.node_id))
                || service.spec.as_ref().is_some_and(|spec| {
                    lacks_images && spec.image().is_some_and(|it| it.in_cluster_store)
                        || spec.depends_on.iter().any(|it| blocked.contains(&it.service))
                })
        };
        let next: BTreeSet<String> =
            services.iter().filter(is_blocked).map(|it| it.name().to_owned()).collect();
        if next == blocked {
            return blocked;
        }
        blocked = next;
    }
}

/// Returns the services that are still not ready.
async fn wait_for_services(
    manager: &Client,
    blocked: &BTreeSet<String>,
    limit: Duration,
) -> Result<Vec<String>> {
    let started = Instant::now();
    let (mut last_unready, mut next_report) = (started, started);
    loop {
        let overview = manager.get_overview().await?;
        let is_unready = |it: &&v1::ServiceSummary| {
            it.has_problem
                || it.job.is_empty()
                    && it.running < it.desired
                    && it.slots.iter().all(|slot| slot.state() != v1::service_summary::State::Done)
        };
        let unready: Vec<String> =
            overview.services.iter().filter(is_unready).map(|it| it.name.clone()).collect();
        if unready.iter().any(|name| !blocked.contains(name)) {
            last_unready = Instant::now();
            if last_unready >= next_report {
                eprintln!("waiting for {}", format_names(&unready));
                next_report = last_unready + PROGRESS_INTERVAL;
            }
        }
        if last_unready.elapsed() >= STABLE_PERIOD || started.elapsed() >= limit {
            return Ok(unready);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print_losses(
    backup: &ClusterBackup,
    rebuild: &v1::Rebuild,
    outcomes: &Outcomes,
    services: &[v1::Service],
) {
    let since = |at| format!("since {} ({})", rfc3339(at), time_ago(at));
    println!("\nLost:\n  deployments, secrets and settings {}", since(rebuild.backup_at));
    println!("  logs, and the files of containers outside volumes");
    if backup.lacks_images() {
        println!("  the images that the cluster built or loaded; build or load them again");
    }
    for image in backup.contents.iter().flat_map(|it| &it.missing_images) {
        println!("  image {image}, which was damaged or missing at the backup; build or load it again");
    }
    for (v1::Volume { name, labels, .. }, outcome) in outcomes {
        match outcome {
            Outcome::Empty if labels.project_path().is_some() => println!(
                "  volume {name}: ALL DATA, because no backup could be used; the volume starts empty, and swarmctl up refills it from the project while it stays so"
            ),
            Outcome::Restored { at } => println!("  volume {name}: writes {}", since(*at)),
            Outcome::RestoredEarlier => {
                println!("  volume {name}: writes since the backup that an earlier run restored")
            }
            Outcome::Empty => println!(
                "  volume {name}: ALL DATA, because no backup could be used; the volume starts empty"
            ),
            Outcome::AwaitsUpload => {
                println!("  volume {name}: the project's files; upload them again with swarmctl up")
            }
            Outcome::Failed(_) => {}
        }
    }
    for (name, all) in backup.location.iter().flat_map(|it| it.catalog.backups()) {
        let is_known =
            name.contains(swarm_backup::CLUSTER_PREFIX) || outcomes.iter().any(|it| it.0.name == name);
        if !is_known && all.iter().any(|it| it.at_micros > rebuild.backup_at) {
            println!(
                "  volume {name}: not restored, because the cluster's backup does not know it; see swarmctl volume restore"
            );
        }
    }
    for spec in services.iter().flat_map(|it| &it.spec) {
        writable_binds(spec).for_each(|path| {
            println!("  {path} of service {}: ALL DATA, because no backup contains a bind mount", spec.name)
        });
    }
}

async fn print_dns(manager: &Client, rebuild: &v1::Rebuild, services: &[v1::Service]) -> Result<()> {
    let address =
        |node: &v1::Node| node.engine.as_ref().map(|it| it.data_address.clone()).unwrap_or_default();
    let current: BTreeMap<String, String> =
        manager.list_nodes().await?.iter().map(|it| (it.id.clone(), address(it))).collect();
    let proxies = manager.clusters().get_proxy(v1::GetProxyRequest {}).await?.into_inner().nodes;
    let proxies: Vec<String> =
        proxies.into_iter().filter(|it| it.exclusion.is_empty()).map(|it| it.data_address).collect();
    println!("\nDNS records to change (behind NAT or a load balancer, use the public addresses):");
    for host in
        services.iter().flat_map(crate::cli::routes::from_service).map(|it| it.host).collect::<BTreeSet<_>>()
    {
        println!("  {host}  ->  {}", proxies.join(", "));
    }
    for former in &rebuild.former_nodes {
        if let Some(new) = rebuild
            .replacements
            .get(&former.id)
            .and_then(|id| current.get(id))
            .filter(|it| **it != address(former))
        {
            println!("  any other record for {} ({})  ->  {new}", address(former), hostname(former));
        }
    }
    Ok(())
}
