//! `cluster create` and `node add`. Neither restarts a running daemon nor takes a node out of another cluster.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;

use futures_util::{StreamExt, TryStreamExt, future, stream};
use swarm_proto::{FOREIGN_ADDRESS_TRAILER, UNREACHABLE_TRAILER, v1};

use super::health::{self, HealthGoal};
use super::host::{DaemonConnection, Host, PARALLEL_UPLOADS};
use super::package::{Package, PackageSource};
use crate::cli::{AddNodeArgs, CreateClusterArgs, NewHostsArgs, Role};
use crate::commands::cluster::{role_name, wire_role};
use crate::commands::doctor::hostname;
use crate::connection::client::Client;
use crate::connection::context::{ContextEntry, ContextStore, check_name};
use crate::failure::{Failure, Result};

pub async fn create(args: CreateClusterArgs) -> Result<()> {
    let CreateClusterArgs { name, managers, gateway_pool, new } = args;
    check_name(&name)?;
    let managers = managers.map_or(if new.hosts.len() < 3 { 1 } else { 3 }, NonZeroUsize::get);
    if managers > new.hosts.len() {
        return Err(Failure::usage(format!("--managers {managers} exceeds the number of hosts")));
    }
    let files = ContextStore::open()?;
    let packages = check_arguments(&new)?;
    let hosts = Host::probe_all(&new.hosts, new.install.accept_new_host_keys).await?;
    let running = running_daemons(&hosts).await?;
    let cluster = running[0].as_ref().map(|daemon| daemon.status.cluster_id.clone()).unwrap_or_default();
    check_context(&files, &name, &cluster)?;
    let mut daemons = prepare_hosts(&hosts, running, &cluster, packages).await?;

    let first = &mut daemons[0];
    if first.status.cluster_id.is_empty() {
        hosts[0].report("creating the cluster");
        let request = v1::InitRequest {
            advertise_address: new.advertise_addr.clone().unwrap_or_default(),
            gateway_pool: gateway_pool.unwrap_or_default(),
            availability: v1::NodeAvailability::Active as i32,
            ..Default::default()
        };
        first.status =
            first.local.init(request).await.map_err(|error| node_failure(&hosts[0], error))?.into_inner();
    }
    let (manager, cluster) = (first.client.clone(), first.status.cluster_id.clone());
    for (index, (host, daemon)) in hosts.iter().zip(&daemons).enumerate() {
        let role = if index < managers { Role::Manager } else { Role::Worker };
        join(host, daemon, &manager, role, &new).await?;
        files.add_ssh_host(&name, &cluster, &host.destination)?;
    }
    files.set_current(Some(&name))?;
    health::wait_for_tunnel(&manager, new.install.timeout).await?;
    let waits = hosts
        .iter()
        .zip(&daemons)
        .map(|(host, daemon)| health::wait(host, daemon, &manager, HealthGoal::Healthy, new.install.timeout));
    future::try_join_all(waits).await?;
    println!("The cluster is ready, and {name:?} is now the current context.");
    println!("To deploy an application, run this in a directory with a compose.yaml: swarmctl up");
    Ok(())
}

pub async fn add(manager: &Client, args: AddNodeArgs) -> Result<()> {
    let AddNodeArgs { role, new } = args;
    let packages = check_arguments(&new)?;
    // Request a join token now, so that a caller without the admin role fails before any host is changed.
    get_join_token(manager, role).await?;
    let cluster = manager.clusters().get(v1::GetClusterRequest {}).await?.into_inner().id;
    let hosts = Host::probe_all(&new.hosts, new.install.accept_new_host_keys).await?;
    let daemons = prepare_hosts(&hosts, running_daemons(&hosts).await?, &cluster, packages).await?;
    for (host, daemon) in hosts.iter().zip(&daemons) {
        join(host, daemon, manager, role, &new).await?;
        if let Some(context) = manager.ssh_context() {
            ContextStore::open()?.add_ssh_host(context, &cluster, &host.destination)?;
        }
        println!("{}", daemon.status.hostname);
    }
    health::wait_for_tunnel(manager, new.install.timeout).await
}

/// Rejects invalid arguments before the first login, and returns the source of the packages.
pub(super) fn check_arguments(args: &NewHostsArgs) -> Result<PackageSource> {
    let is_address = |text: &&str| text.parse::<IpAddr>().is_ok() || text.parse::<SocketAddr>().is_ok();
    if let Some(address) = args.advertise_addr.as_deref().filter(is_address).filter(|_| args.hosts.len() > 1)
    {
        return Err(Failure::usage(format!(
            "invalid --advertise-addr {address}: several hosts cannot share one address"
        ))
        .hint("pass an interface name such as eth1, or omit the flag to use each host's own address"));
    }
    PackageSource::new(args.install.package.as_deref())
}

/// Fails if the context exists, unless an earlier run created it for the same cluster.
fn check_context(files: &ContextStore, name: &str, cluster: &str) -> Result<()> {
    let exists = files.names()?.iter().any(|known| known == name);
    if !exists || matches!(files.entry(name)?, ContextEntry::Ssh { cluster: known, .. } if known == cluster) {
        return Ok(());
    }
    Err(Failure::failed(format!("context {name:?} already exists"))
        .hint("choose another name with --name, or add the hosts to its cluster: swarmctl node add HOST..."))
}

pub(super) async fn running_daemons(hosts: &[Host]) -> Result<Vec<Option<DaemonConnection>>> {
    let mut daemons = Vec::new();
    for host in hosts {
        daemons.push(if host.runs_daemon { Some(host.connect_settled().await?) } else { None });
    }
    Ok(daemons)
}

/// Installs and checks all hosts before the first one joins. `cluster` is empty if it does not exist yet.
pub(super) async fn prepare_hosts(
    hosts: &[Host],
    running: Vec<Option<DaemonConnection>>,
    cluster: &str,
    mut packages: PackageSource,
) -> Result<Vec<DaemonConnection>> {
    let (mut names, mut missing) = (Vec::new(), Vec::new());
    for (host, daemon) in hosts.iter().zip(&running) {
        let name = daemon.as_ref().map_or(&host.hostname, |daemon| &daemon.status.hostname);
        if names.contains(&name) {
            return Err(name_in_use_failure(host, name));
        }
        names.push(name);
        match daemon {
            Some(daemon) => check_cluster(host, daemon, cluster)?,
            None => {
                missing.push((host, packages.choose(&host.platform).await.map_err(|it| host.failure(it))?))
            }
        }
    }
    let installs = stream::iter(&missing).map(|(host, package)| install(host, package));
    installs.buffer_unordered(PARALLEL_UPLOADS).try_collect::<()>().await?;

    let mut daemons = Vec::new();
    for (host, daemon) in hosts.iter().zip(running) {
        let daemon = if let Some(daemon) = daemon { daemon } else { host.connect_daemon("swarmctl").await? };
        host.remove_staged().await?;
        check_cluster(host, &daemon, cluster)?;
        if daemon.status.cluster_id.is_empty() {
            host.report("checking the host");
            for warning in
                health::run_doctor_checks(&daemon).await.map_err(|failure| host.failure(failure))?
            {
                host.report(format_args!("warning: {warning}"));
            }
        }
        daemons.push(daemon);
    }
    Ok(daemons)
}

async fn install(host: &Host, package: &Package) -> Result<()> {
    host.stage(package).await?;
    host.activate(package).await
}

fn check_cluster(host: &Host, daemon: &DaemonConnection, cluster: &str) -> Result<()> {
    let current_id = &daemon.status.cluster_id;
    if current_id.is_empty() || current_id == cluster {
        return check_version(host, &daemon.status);
    }
    Err(host
        .failure(Failure::failed(format!("the host is already a node of cluster {current_id}")))
        .hint("omit this host; to extend its cluster, use swarmctl node add with a context of that cluster"))
}

/// An old daemon would ignore the options that it does not know, e.g. the request for a rebuild.
fn check_version(host: &Host, status: &v1::LocalStatus) -> Result<()> {
    swarm_client::require_supported_format(status.state_format).map_err(|_| {
        let hint = if status.cluster_id.is_empty() {
            "stop swarmd on that host, and repeat the command with a current package"
        } else {
            "swarmctl cluster upgrade"
        };
        host.failure(Failure::failed(format!("swarmd {} is too old", status.version))).hint(hint)
    })
}

fn name_in_use_failure(host: &Host, name: &str) -> Failure {
    host.failure(Failure::failed(format!("another node has the host name {name:?}")))
        .hint("run hostnamectl set-hostname NAME on the host, and restart swarmd if it is installed")
}

async fn join(
    host: &Host,
    daemon: &DaemonConnection,
    manager: &Client,
    role: Role,
    args: &NewHostsArgs,
) -> Result<()> {
    request_join(host, daemon, manager, role, args).await?;
    // Wait only for `Ready`: `Healthy` can fail while another manager is down, which this node may be replacing.
    health::wait(host, daemon, manager, HealthGoal::Ready, args.install.timeout).await?;
    host.report("ready");
    Ok(())
}

pub(super) async fn request_join(
    host: &Host,
    daemon: &DaemonConnection,
    manager: &Client,
    role: Role,
    args: &NewHostsArgs,
) -> Result<()> {
    // Reread the daemon's status: a join that an interrupted earlier run started may have finished meanwhile.
    let daemon = &daemon.refreshed().await.map_err(|failure| host.failure(failure))?;
    if daemon.status.cluster_id.is_empty() {
        let has_name = |node: &v1::Node| {
            node.state() == v1::NodeState::Ready && hostname(node) == daemon.status.hostname
        };
        if health::list_nodes(manager).await?.iter().any(has_name) {
            return Err(name_in_use_failure(host, &daemon.status.hostname));
        }
        host.report(format_args!("joining as a {}", role_name(role)));
        let (token, managers) = get_join_token(manager, role).await?;
        let advertise_address = args.advertise_addr.clone().unwrap_or_default();
        let request = v1::JoinRequest { token, managers, advertise_address, ..Default::default() };
        let joined = daemon.local.clone().join(request).await.map_err(|error| node_failure(host, error))?;
        joined.get_ref().warnings.iter().for_each(|warning| host.report(format_args!("warning: {warning}")));
    } else if matches!(role, Role::Manager) && daemon.status.role() != v1::NodeRole::Manager {
        return Err(host
            .failure(Failure::failed("the node has already joined as a worker"))
            .hint(format!("swarmctl node promote {}", daemon.status.hostname)));
    }
    Ok(())
}

/// Explains a failed init or join.
fn node_failure(host: &Host, error: tonic::Status) -> Failure {
    let hint = if error.metadata().contains_key(UNREACHABLE_TRAILER) {
        "open the cluster's ports in the security group, ufw or firewalld (\"Firewalls\" in docs/start/install.md), \
         and run this command again; every host must reach the managers at their own addresses"
    } else if error.metadata().contains_key(FOREIGN_ADDRESS_TRAILER) {
        "omit --advertise-addr or pass an interface name; a cloud server's public address is usually behind NAT"
    } else {
        return host.failure(error);
    };
    host.failure(error).hint(hint)
}

/// Returns the join token and the managers' addresses.
async fn get_join_token(manager: &Client, role: Role) -> Result<(String, Vec<String>)> {
    let call = || async {
        manager.clusters().get_join_token(v1::GetJoinTokenRequest { role: wire_role(role) }).await
    };
    let response = manager.retry(call).await?.into_inner();
    Ok((response.token, response.managers))
}
