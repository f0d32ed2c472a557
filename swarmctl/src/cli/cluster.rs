//! The arguments of `cluster` and `context`, which manage the cluster and access to it.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, ValueEnum};
use swarm_model::AlertFormat;

use super::{
    AcmeArgs, Availability, CreateClusterArgs, FormatArgs, ListArgs, MaintainArgs, OperatorTokenArgs, Role,
    SetScopeArgs, UpgradeClusterArgs,
};
use crate::cli::parse;
use crate::connection::ssh::Destination;
use crate::connection::wait_until::WaitUntil;
use crate::display::output::Format;

/// What an operator may do; each may what those before it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OperatorRole {
    /// List and inspect objects, and read logs
    ReadOnly,
    /// Also change services, tasks and images
    Deployer,
    /// Change everything
    Admin,
}

#[derive(Debug, Subcommand)]
pub enum OperatorCommand {
    /// List operators
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Replace the scope of a scoped operator
    Update(SetScopeArgs),
    /// Revoke the access of operators, and the unused and reusable tokens that they created, immediately
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true, value_name = "NAME")]
        operators: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Create a context that uses SSH or a token from 'swarmctl cluster operator-token'
    Create {
        name: String,
        /// Manager addresses, tried in order
        #[arg(long, required_unless_present = "ssh", value_delimiter = ',', value_name = "HOST[:PORT]")]
        manager: Vec<String>,
        /// Connect through SSH to the first of these nodes that is a manager; needs root or passwordless sudo
        #[arg(long, conflicts_with = "manager", value_delimiter = ',', value_name = "[USER@]HOST[:PORT]")]
        ssh: Vec<Destination>,
        /// Token from swarmctl cluster operator-token
        #[arg(long, required_unless_present = "ssh", env = "SWARMCTL_TOKEN", hide_env_values = true, value_parser = parse::key)]
        token: Option<String>,
        /// When service create, update, scale and rollback return in this context
        #[arg(long, value_enum, value_name = "ready|monitored", hide_possible_values = true)]
        wait_until: Option<WaitUntil>,
        /// Overwrite an existing context with this name
        #[arg(short, long)]
        force: bool,
    },
    /// Change the manager addresses, SSH hosts or settings of a context
    Update {
        name: String,
        /// Manager addresses, tried in order [default port: the port saved in the context]
        #[arg(long, required_unless_present_any = ["ssh", "wait_until"], value_delimiter = ',', value_name = "HOST[:PORT]")]
        manager: Vec<String>,
        /// Connect through SSH to the first of these nodes that is a manager; needs root or passwordless sudo
        #[arg(long, conflicts_with = "manager", value_delimiter = ',', value_name = "[USER@]HOST[:PORT]")]
        ssh: Vec<Destination>,
        /// When service create, update, scale and rollback return in this context
        #[arg(long, value_enum, value_name = "ready|monitored", hide_possible_values = true)]
        wait_until: Option<WaitUntil>,
    },
    /// Set the current context; "default" is the swarmd on this machine
    Use { name: String },
    /// List contexts
    #[command(visible_alias = "list")]
    Ls(FormatArgs),
    /// Show a context [default: the current context]
    #[command(visible_alias = "inspect")]
    Show {
        name: Option<String>,
        /// json, or a template such as '{{.ID}}'
        #[arg(short, long)]
        format: Option<Format>,
    },
    /// Remove contexts and their private keys
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct InitArgs {
    /// Address at which other nodes reach this node [default: the source address of the default route]
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise_addr: Option<String>,
    /// Address for container traffic between nodes [default: the advertised address]
    #[arg(long, value_name = "ADDRESS")]
    pub data_path_addr: Option<String>,
    /// UDP port for container traffic between nodes; cannot be changed later [default: 14789]
    #[arg(long, value_name = "PORT")]
    pub data_path_port: Option<u16>,
    /// Address range of the gateway network, which connects tasks to their nodes
    #[arg(long, value_name = "CIDR")]
    pub gateway_pool: Option<String>,
    /// Whether the node accepts new tasks (active), keeps its tasks only (pause) or moves them away (drain)
    #[arg(long, value_enum, default_value = "active")]
    pub availability: Availability,
    /// Validity period of node certificates, from 1h to 90 days [default: 90 days]
    #[arg(long, value_parser = parse::certificate_lifetime, value_name = "DURATION")]
    pub cert_expiry: Option<Duration>,
    /// Require the unlock key after a manager restarts; the key is printed once
    #[arg(long)]
    pub autolock: bool,
    /// Encrypt all container traffic between nodes, including connections to published ports
    #[arg(long)]
    pub encrypt_networks: bool,
}

/// The privileges of a container whose service sets none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Privileges {
    /// Docker's default capabilities; setuid programs such as sudo work
    Docker,
    /// No raw sockets, device nodes or audit log writes; setuid programs gain no privileges
    Strict,
}

/// For how long nodes may be silent before their tasks are replaced.
#[derive(Debug, Args)]
pub struct NodeLossArgs {
    /// Time before the tasks of an unreachable host are replaced [default: 1.5s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub host_silence: Option<Duration>,
    /// Time before a node's tasks are replaced if the host is reachable but its swarmd is not responding [default: 30s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub agent_silence: Option<Duration>,
    /// Time before the tasks of unreachable nodes are replaced if at least half of the nodes are unreachable [default: 30s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pub mass_silence: Option<Duration>,
}

/// The settings of the proxy that serves routes.
#[derive(Debug, Args)]
pub struct ProxyArgs {
    /// CDNs and load balancers whose X-Forwarded-For and X-Forwarded-Proto headers the routes' proxy trusts, separated by commas; replaces the list, and '' clears it
    #[arg(long, value_name = "CIDR|IP|cloudflare", value_delimiter = ',')]
    pub trusted_proxies: Option<Vec<String>>,
    /// Accept a PROXY protocol header from trusted proxies [default: false]
    #[arg(long, value_name = "true|false")]
    pub proxy_protocol: Option<bool>,
    /// Host ports on which routes are served [default: 80,443]
    #[arg(long, value_name = "HTTP,HTTPS", value_parser = parse_proxy_ports)]
    pub proxy_ports: Option<[u16; 2]>,
    /// Serve routes only on nodes that satisfy this constraint, e.g. node.labels.edge==true; repeatable; replaces the list, and '' clears it
    #[arg(long, value_name = "KEY==VALUE")]
    pub proxy_constraint: Option<Vec<String>>,
    /// Keep the A and AAAA records of these names on the healthy proxy nodes, through the provider of --acme-dns; separated by commas; replaces the list, and '' clears it
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub dns_names: Option<Vec<String>>,
}

fn alert_format_parser() -> impl TypedValueParser<Value = AlertFormat> {
    PossibleValuesParser::new(AlertFormat::ALL.map(AlertFormat::name))
        .try_map(|name| AlertFormat::ALL.into_iter().find(|it| it.name() == name).ok_or("unknown format"))
}

fn parse_proxy_ports(text: &str) -> Result<[u16; 2], &'static str> {
    let ports = text
        .split_once(',')
        .and_then(|(http, https)| Some([http.trim().parse().ok()?, https.trim().parse().ok()?]));
    ports.ok_or("must be two port numbers, e.g. 8080,8443")
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Install swarmd on servers over SSH, form a cluster and create a context for it
    Create(CreateClusterArgs),
    /// Upgrade the nodes over SSH, one at a time, and stop at the first unhealthy node
    Upgrade(UpgradeClusterArgs),
    /// Patch or reboot the nodes over SSH, one at a time, and stop at the first failure
    Maintain(MaintainArgs),
    /// Create a cluster with this node as its first manager
    Init(InitArgs),
    /// Change the cluster's settings
    #[command(arg_required_else_help = true)]
    Update {
        /// Validity period of node certificates from their next renewal, from 1h to 90 days
        #[arg(long, value_parser = parse::certificate_lifetime, value_name = "DURATION")]
        cert_expiry: Option<Duration>,
        /// Allow users with the deployer role to mount this host path or NFS export (SERVER:/PATH) and its subdirectories
        #[arg(long, value_name = "PATH")]
        bind_path_add: Vec<String>,
        /// Remove a path that --bind-path-add allowed
        #[arg(long, value_name = "PATH")]
        bind_path_rm: Vec<String>,
        /// HTTP port on every node for load balancer health checks, e.g. GET /80 returns 200 if the node can serve published port 80, else 503; 0 disables it
        #[arg(long, value_name = "PORT")]
        health_port: Option<u16>,
        /// How long nodes keep removed or replaced volume data for volume undo; 0 turns that off [default: 24h]
        #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
        trash_retention: Option<Duration>,
        /// How many tags of each repository the image store keeps, besides those in use or without a digit; 0 keeps all [default: 0]
        #[arg(long, value_name = "TAGS")]
        image_retention: Option<u32>,
        /// URL to which the leader posts new and resolved problems; "none" disables the webhook
        #[arg(long, value_name = "URL", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        alert_webhook: Option<String>,
        /// Format of the alert webhook's requests; Slack accepts json [default: json, whenever --alert-webhook is given]
        #[arg(long, value_name = "FORMAT", value_parser = alert_format_parser())]
        alert_format: Option<AlertFormat>,
        /// Default privileges of new tasks: docker uses Docker's defaults; strict drops three capabilities and blocks privilege gain through setuid; running tasks are not changed
        #[arg(long, value_name = "PROFILE")]
        privileges: Option<Privileges>,
        /// Encrypt all container traffic between nodes, including connections to published ports; no connection is interrupted
        #[arg(long, value_name = "true|false")]
        encrypt_networks: Option<bool>,
        /// Rotate the WireGuard keys of all nodes now, without packet loss; they also rotate daily
        #[arg(long)]
        renew_network_keys: bool,
        /// Require the unlock key after a manager restarts
        #[arg(long, value_name = "true|false")]
        autolock: Option<bool>,
        #[command(flatten)]
        silence: NodeLossArgs,
        #[command(flatten)]
        acme: AcmeArgs,
        #[command(flatten)]
        proxy: Box<ProxyArgs>,
    },
    /// Send a test message from the leader to the alert webhook, and show the receiver's response
    TestAlert,
    /// Print or rotate the root CA certificate
    Ca {
        /// Create a new root CA; all nodes renew their certificates without a restart, and the join tokens change
        #[arg(long)]
        rotate: bool,
        /// Do not wait for the nodes to renew their certificates
        #[arg(short, long, requires = "rotate")]
        detach: bool,
        /// Do not show progress
        #[arg(short, long)]
        quiet: bool,
    },
    /// Show or rotate the key that unlocks managers after a restart
    UnlockKey {
        /// Print only the key
        #[arg(short, long)]
        quiet: bool,
        /// Generate a new unlock key; the old key stops working
        #[arg(long)]
        rotate: bool,
    },
    /// Unlock this manager with a key from the terminal or stdin
    Unlock,
    /// Back up the state of the running cluster to a file, or to a backup location once or on a schedule
    Backup(Box<super::ClusterBackupArgs>),
    /// List the cluster backups in a backup location, and show the schedule
    Backups(super::BackupPlaceArgs),
    /// Restore a cluster backup with this node as the only manager
    Restore(Box<ClusterRestoreArgs>),
    /// Rebuild a lost cluster on blank servers over SSH, with its images and volumes; repeat the command to resume
    Rebuild(Box<super::RebuildArgs>),
    /// Confirm that the original of a rebuilt cluster no longer runs, which resumes the backup schedules
    ConfirmRebuild {
        /// Do not prompt for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Make this manager the only manager, after the quorum is permanently lost
    Recover {
        /// Do not prompt for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Join this node to a cluster
    Join {
        /// Token from swarmctl cluster join-token
        #[arg(long, env = "SWARM_JOIN_TOKEN", hide_env_values = true, value_parser = parse::key)]
        token: String,
        /// Manager addresses, tried in order
        #[arg(required = true, value_name = "HOST[:PORT]")]
        managers: Vec<String>,
        /// Address at which other nodes reach this node [default: the source address of the default route]
        #[arg(long, value_name = "HOST[:PORT]")]
        advertise_addr: Option<String>,
        /// Address for container traffic between nodes [default: the advertised address]
        #[arg(long, value_name = "ADDRESS")]
        data_path_addr: Option<String>,
    },
    /// Set new manager addresses on this node, or change this node's own address; needs no token and no quorum
    Reconnect {
        /// Manager addresses to try [default port: the port of the known managers]
        #[arg(value_name = "HOST[:PORT]", required_unless_present_any = ["advertise_addr", "data_path_addr"])]
        managers: Vec<String>,
        /// Address at which other nodes reach this node [default: unchanged]
        #[arg(long, value_name = "HOST[:PORT]")]
        advertise_addr: Option<String>,
        /// Address for container traffic between nodes [default: --advertise-addr if given, else unchanged]
        #[arg(long, value_name = "ADDRESS")]
        data_path_addr: Option<String>,
    },
    /// Show or rotate a join token
    JoinToken {
        role: Role,
        /// Print only the token
        #[arg(short, long)]
        quiet: bool,
        /// Generate a new join token; the old token stops working
        #[arg(long)]
        rotate: bool,
    },
    /// Move this node's tasks to other nodes, then leave the cluster
    Leave {
        /// Stop the tasks immediately and leave without waiting for the managers to approve
        #[arg(short, long)]
        force: bool,
    },
    /// Create a token with which an operator can manage the cluster from another machine
    OperatorToken(OperatorTokenArgs),
    /// Manage operators, the users of the cluster
    #[command(subcommand)]
    Operator(OperatorCommand),
    /// Show information about the cluster and this node
    Info(FormatArgs),
    /// Renew this node's certificate now; it is also renewed automatically
    Renew,
    /// Check this node and the cluster for problems
    Doctor(FormatArgs),
}

#[derive(Debug, Args)]
pub struct ClusterRestoreArgs {
    /// Backup file, or a backup location such as s3://BUCKET/PREFIX for its newest backup
    pub file: std::path::PathBuf,
    #[command(flatten)]
    pub access: super::BackupAccessArgs,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Address at which other nodes reach this node [default: the source address of the default route]
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise_addr: Option<String>,
    /// Address for container traffic between nodes [default: the advertised address]
    #[arg(long, value_name = "ADDRESS")]
    pub data_path_addr: Option<String>,
    /// Also remove the backup's workers from the cluster; use this if all machines are lost
    #[arg(long)]
    pub remove_workers: bool,
    /// Stop services with volumes until every worker has reconnected, in case their data has changed nodes
    #[arg(long, conflicts_with = "remove_workers")]
    pub wait_for_nodes: bool,
}
