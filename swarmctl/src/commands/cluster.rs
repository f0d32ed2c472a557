//! `cluster init|update|join|join-token|leave|info`.

use std::time::Duration;

use swarm_proto::v1;

use super::{alerts, autolock, encryption, proxy_settings, recovery};
use crate::cli::{Availability, ClusterCommand as Command, InitArgs, NodeLossArgs, Privileges, Role};
use crate::connection::client::Client;
use crate::display::output::{Format, Row, format_duration, print, rfc3339};
use crate::failure::{Failure, FailureCode, Result};

const LEAVE_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Create(_) | Command::Rebuild(_) | Command::Upgrade(_) | Command::Maintain(_) => {
            unreachable!("they connect over SSH")
        }
        Command::Init(init) => initialise(client, init).await?,
        Command::Update {
            cert_expiry,
            autolock,
            bind_path_add,
            bind_path_rm,
            health_port,
            trash_retention,
            image_retention,
            alert_webhook,
            alert_format,
            privileges,
            encrypt_networks,
            renew_network_keys,
            silence: timeouts,
            acme,
            proxy,
        } => {
            proxy_settings::update(client, *proxy, acme).await?;
            set_health_port(client, health_port).await?;
            super::volume::trash::set_retention(client, trash_retention).await?;
            set_image_retention(client, image_retention).await?;
            renew_tunnel_keys(client, renew_network_keys).await?;
            alerts::update(client, alert_webhook, alert_format).await?;
            set_privileges(client, privileges).await?;
            set_node_loss_timeouts(client, &timeouts).await?;
            set_bind_paths(client, bind_path_add, bind_path_rm).await?;
            update(client, cert_expiry, autolock).await?;
            if let Some(encrypt) = encrypt_networks {
                encryption::set(client, encrypt).await?;
            }
        }
        Command::TestAlert => alerts::test(client).await?,
        Command::Ca { rotate, detach, quiet } => super::ca::run(client, rotate, detach, quiet).await?,
        Command::UnlockKey { quiet, rotate } => autolock::show_key(client, quiet, rotate).await?,
        Command::Unlock => autolock::unlock(client).await?,
        Command::Backup(args) => super::cluster_backups::run(client, *args).await?,
        Command::Backups(args) => super::cluster_backups::list(client, &args).await?,
        Command::Restore(args) => recovery::restore(client, *args).await?,
        Command::ConfirmRebuild { yes } => super::cluster_backups::confirm_rebuild(client, yes).await?,
        Command::Recover { yes } => recovery::recover(client, yes).await?,
        Command::Join { token, managers, advertise_addr, data_path_addr } => {
            let [advertise_address, data_address] =
                [advertise_addr, data_path_addr].map(Option::unwrap_or_default);
            join(client, v1::JoinRequest { token, managers, advertise_address, data_address }).await?;
        }
        Command::Reconnect { managers, advertise_addr: advertise, data_path_addr: data } => {
            reconnect(client, managers, advertise, data).await?;
        }
        Command::JoinToken { role, quiet, rotate } => join_token(client, role, quiet, rotate).await?,
        Command::Leave { force } => leave(client, force).await?,
        Command::OperatorToken(args) => super::operator::create_token(client, args).await?,
        Command::Operator(command) => super::operator::run(client, command).await?,
        Command::Info(args) => info(client, &args.format).await?,
        Command::Renew => renew(client).await?,
        Command::Doctor(args) => super::doctor::run(client, &args.format).await?,
    }
    Ok(())
}

async fn renew(client: &Client) -> Result<()> {
    let valid_until =
        client.local("cluster renew")?.renew(v1::RenewRequest {}).await?.into_inner().valid_until;
    println!("This node has a new certificate, valid until {}.", rfc3339(valid_until));
    Ok(())
}

async fn join(client: &Client, request: v1::JoinRequest) -> Result<()> {
    let status = client.local("cluster join")?.join(request).await?.into_inner();
    let role = if status.role() == v1::NodeRole::Manager { "manager" } else { "worker" };
    status.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    println!("This node ({}) joined the cluster as a {role}.", status.node_id);
    Ok(())
}

async fn reconnect(
    client: &Client,
    managers: Vec<String>,
    advertise: Option<String>,
    data: Option<String>,
) -> Result<()> {
    let (advertise_address, data_address) = (advertise.unwrap_or_default(), data.unwrap_or_default());
    let request = v1::ReconnectRequest { managers, advertise_address, data_address };
    let status = client.local("cluster reconnect")?.reconnect(request).await?.into_inner();
    if !status.connected {
        let tried = status.managers.join(", ");
        return Err(Failure::failed(format!(
            "this node has not reached the leader manager yet; still trying {tried}"
        ))
        .hint("check the addresses, and that a majority of the managers is running"));
    }
    println!("This node ({}) is connected to the cluster.", status.data_address);
    Ok(())
}

/// Leaves the cluster, and meanwhile prints the tasks that must first move to other nodes.
async fn leave(client: &Client, force: bool) -> Result<()> {
    let mut local = client.local("cluster leave")?;
    let node = local.status(v1::LocalStatusRequest {}).await?.into_inner();
    let mut leave_client = local.clone();
    let leave_call = leave_client.leave(v1::LeaveRequest { force });
    tokio::pin!(leave_call);
    let mut reported = Vec::new();
    let left = loop {
        tokio::select! {
            leave_call = &mut leave_call => break leave_call?.into_inner(),
            () = tokio::time::sleep(LEAVE_POLL_INTERVAL) => {}
        }
        let Ok(status) = local.status(v1::LocalStatusRequest {}).await else { continue };
        let waits_for = status.into_inner().waits_for;
        if !waits_for.is_empty() && waits_for != reported {
            eprintln!("Waiting for tasks to move: {}", waits_for.join(", "));
            reported = waits_for;
        }
    };
    left.kept_volumes
        .iter()
        .for_each(|path| eprintln!("warning: volume data stays on this host, outside the cluster: {path}"));
    // A node that was removed has no entry in the node list, and a duplicate node's entry belongs to the original. Such
    // nodes report no managers and need no `node rm` hint.
    if node.managers.is_empty() {
        println!("This node left the cluster.");
        return Ok(());
    }
    println!(
        "This node left the cluster. To remove it from the node list, run on a manager: swarmctl \
         node rm {}",
        node.hostname
    );
    Ok(())
}

async fn set_certificate_lifetime(client: &Client, lifetime: Duration) -> Result<()> {
    let certificate_life = u64::try_from(lifetime.as_micros()).unwrap_or(u64::MAX);
    client
        .clusters()
        .set_certificate_life(v1::SetCertificateLifeRequest { certificate_life, for_testing: false })
        .await?;
    Ok(())
}

async fn set_bind_paths(client: &Client, add: Vec<String>, remove: Vec<String>) -> Result<()> {
    if !(add.is_empty() && remove.is_empty()) {
        client.clusters().set_bind_paths(v1::SetBindPathsRequest { add, remove }).await?;
    }
    Ok(())
}

async fn renew_tunnel_keys(client: &Client, is_requested: bool) -> Result<()> {
    if is_requested {
        client.clusters().renew_tunnel_keys(v1::RenewTunnelKeysRequest {}).await?;
    }
    Ok(())
}

async fn set_image_retention(client: &Client, tags: Option<u32>) -> Result<()> {
    let Some(tags) = tags else { return Ok(()) };
    client.clusters().set_image_retention(v1::SetImageRetentionRequest { tags }).await?;
    Ok(())
}

async fn set_health_port(client: &Client, port: Option<u16>) -> Result<()> {
    if let Some(port) = port.map(Into::into) {
        client.clusters().set_health_port(v1::SetHealthPortRequest { port }).await?;
    }
    Ok(())
}

async fn set_privileges(client: &Client, privileges: Option<Privileges>) -> Result<()> {
    let profile = match privileges {
        Some(Privileges::Docker) => v1::PrivilegeProfile::Docker,
        Some(Privileges::Strict) => v1::PrivilegeProfile::Strict,
        None => return Ok(()),
    };
    client.clusters().set_privileges(v1::SetPrivilegesRequest { profile: profile as i32 }).await?;
    println!(
        "New tasks use the new --privileges setting. To apply it to a running service: swarmctl service \
         update --force SERVICE"
    );
    Ok(())
}

pub async fn fetch_privilege_profile(client: &Client) -> Result<v1::PrivilegeProfile> {
    Ok(client.get_cluster().await?.privileges())
}

async fn set_node_loss_timeouts(client: &Client, timeouts: &NodeLossArgs) -> Result<()> {
    let micros =
        |time: Option<Duration>| time.map_or(0, |it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX));
    let loss = v1::NodeLoss {
        host: micros(timeouts.host_silence),
        agent: micros(timeouts.agent_silence),
        many: micros(timeouts.mass_silence),
    };
    if loss != v1::NodeLoss::default() {
        client.clusters().set_node_loss(loss).await?;
    }
    Ok(())
}

async fn initialise(client: &Client, init: InitArgs) -> Result<()> {
    let request = v1::InitRequest {
        advertise_address: init.advertise_addr.unwrap_or_default(),
        data_address: init.data_path_addr.unwrap_or_default(),
        gateway_pool: init.gateway_pool.unwrap_or_default(),
        availability: wire_availability(init.availability),
        data_port: init.data_path_port.map_or(0, Into::into),
    };
    let status = client.local("cluster init")?.init(request).await?.into_inner();
    if let Some(lifetime) = init.cert_expiry {
        set_certificate_lifetime(client, lifetime).await?;
    }
    if init.encrypt_networks {
        client.clusters().set_encryption(v1::SetEncryptionRequest { encrypt: true }).await?;
    }
    println!("Cluster initialized: this node ({}) is now a manager.\n", status.node_id);
    println!("To add a worker to this cluster, run this command on the new node:\n");
    print_join_command(client, Role::Worker).await?;
    println!("To add a manager, run 'swarmctl cluster join-token manager' and follow the instructions.");
    if init.autolock {
        println!();
        autolock::set(client, true).await?;
    }
    Ok(())
}

async fn update(client: &Client, cert_expiry: Option<Duration>, autolock: Option<bool>) -> Result<()> {
    if let Some(cert_expiry) = cert_expiry {
        set_certificate_lifetime(client, cert_expiry).await?;
        println!(
            "The new certificate lifetime applies from each node's next renewal. To renew now, run \
             on the node: swarmctl cluster renew"
        );
    }
    match autolock {
        Some(autolock) => autolock::set(client, autolock).await,
        None => Ok(()),
    }
}

pub fn wire_availability(availability: Availability) -> i32 {
    match availability {
        Availability::Active => v1::NodeAvailability::Active as i32,
        Availability::Pause => v1::NodeAvailability::Pause as i32,
        Availability::Drain => v1::NodeAvailability::Drain as i32,
    }
}

pub fn wire_role(role: Role) -> i32 {
    match role {
        Role::Worker => v1::NodeRole::Worker as i32,
        Role::Manager => v1::NodeRole::Manager as i32,
    }
}

pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Worker => "worker",
        Role::Manager => "manager",
    }
}

async fn join_token(client: &Client, role: Role, quiet: bool, rotate: bool) -> Result<()> {
    let request = v1::GetJoinTokenRequest { role: wire_role(role) };
    if rotate {
        client.clusters().rotate_join_token(request).await?;
    }
    if quiet {
        println!("{}", client.clusters().get_join_token(request).await?.into_inner().token);
        return Ok(());
    }
    let name = role_name(role);
    if rotate {
        println!("The {name} join token was rotated. The old token is no longer valid.\n");
    }
    println!("To add a {name} to this cluster, run this command on the new node:\n");
    print_join_command(client, role).await
}

async fn print_join_command(client: &Client, role: Role) -> Result<()> {
    let response = client
        .clusters()
        .get_join_token(v1::GetJoinTokenRequest { role: wire_role(role) })
        .await?
        .into_inner();
    println!("    swarmctl cluster join --token {} {}\n", response.token, response.managers.join(" "));
    Ok(())
}

async fn info(client: &Client, format: &Format) -> Result<()> {
    if client.is_remote() {
        return show_info(cluster_fields(client, true).await?, format);
    }
    let local = client.local("cluster info")?.status(v1::LocalStatusRequest {}).await?.into_inner();
    if local.cluster_id.is_empty() {
        return Err(Failure::failed("this node is not part of a cluster")
            .hint("swarmctl cluster init   or: swarmctl cluster join --token …"));
    }
    if !local.notice.is_empty() {
        eprintln!("{}", local.notice);
    }
    if local.locked {
        return Err(Failure::new(FailureCode::Locked, "this manager is locked")
            .cause(format!(
                "node {} of cluster {} needs the unlock key; its containers keep running",
                local.node_id, local.cluster_id
            ))
            .hint("swarmctl cluster unlock"));
    }
    let role = if local.role() == v1::NodeRole::Manager { "manager" } else { "worker" };
    let mut fields: Fields = vec![
        ("Cluster", local.cluster_id.clone()),
        ("Node", format!("{} ({})", local.node_id, local.hostname)),
        ("Role", role.to_owned()),
        ("Connected", local.connected.to_string()),
        ("Managers", local.managers.join(", ")),
    ];
    if local.role() == v1::NodeRole::Manager {
        match cluster_fields(client, false).await {
            Ok(cluster_info) => fields.extend(cluster_info),
            // If the leader is unreachable, print the error but still show this node's own status.
            Err(failure) if failure.code == FailureCode::Unreachable => {
                eprintln!("{failure}");
                fields.push(("Leader", "none".to_owned()));
            }
            Err(failure) => return Err(failure),
        }
    }
    show_info(fields, format)
}

type Fields = Vec<(&'static str, String)>;

async fn cluster_fields(client: &Client, with_id: bool) -> Result<Fields> {
    let cluster = client.get_cluster().await?;
    let encryption = encryption::status_text(cluster.encryption());
    let privileges = match cluster.privileges() {
        v1::PrivilegeProfile::Docker => "docker",
        v1::PrivilegeProfile::Strict => "strict",
    };
    let webhook = match cluster.alert_webhook_origin.as_str() {
        "" => "none".to_owned(),
        origin => format!("{origin}/..."),
    };
    let alert_format = alerts::fetch_format(client, &cluster).await?;
    let proxy = proxy_settings::info_fields(&cluster);
    let mut fields = if with_id { vec![("Cluster", cluster.id)] } else { Vec::new() };
    fields.extend([
        ("Leader", cluster.leader_id),
        ("Nodes", format!("{} ({} managers)", cluster.nodes, cluster.managers)),
        ("Services", cluster.services.to_string()),
        ("Tasks", cluster.tasks.to_string()),
        ("GatewayPool", cluster.gateway_pool),
        ("DataPathPort", cluster.data_port.to_string()),
        ("Encryption", encryption.to_owned()),
        ("Created", rfc3339(cluster.meta.map_or(0, |meta| meta.created_at))),
        ("Autolock", cluster.autolock.to_string()),
        ("Privileges", privileges.to_owned()),
        ("BindPaths", cluster.bind_paths.join(", ")),
        (
            "HealthPort",
            if cluster.health_port == 0 { "none".to_owned() } else { cluster.health_port.to_string() },
        ),
        ("TrashRetention", format_duration(cluster.trash_retention_ms)),
        ("ImageRetention", cluster.image_retention.to_string()),
        ("AlertWebhook", webhook),
        ("AlertFormat", alert_format.name().to_owned()),
        ("RaftTerm", cluster.raft_term.to_string()),
        ("RaftApplied", cluster.raft_applied.to_string()),
    ]);
    fields.extend(proxy);
    Ok(fields)
}

fn show_info(fields: Fields, format: &Format) -> Result<()> {
    if *format == Format::Table {
        for (name, value) in fields {
            println!("{name:<12} {value}");
        }
        return Ok(());
    }
    let row = fields.into_iter().fold(Row::default(), |row, (name, value)| row.field(name, value));
    print(&[row], format, &[])
}
