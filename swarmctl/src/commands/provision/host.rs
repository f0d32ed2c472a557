//! A server to provision, on which the steps of `host.sh` run over SSH.

use std::fmt::Display;
use std::process::Stdio;
use std::time::Duration;

use swarm_proto::v1;
use swarm_proto::v1::local_client::LocalClient;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::package::{Package, PackageFormat, Platform};
use super::requirements::GlibcVersion;
use crate::connection::client::Client;
use crate::connection::context::Target;
use crate::connection::ssh::tunnel::Tunnel;
use crate::connection::ssh::{self, Destination, LOGIN_TIMEOUT};
use crate::display::output::format_memory;
use crate::failure::{Failure, FailureCode, Result};

const HOST_SCRIPT: &str = include_str!("host.sh");
/// The path of the new `swarmctl` after [`Host::stage`]. The installed version may be too old to relay API calls.
pub const STAGED_SWARMCTL: &str = "/usr/local/lib/swarm-staging/usr/bin/swarmctl";
pub const PARALLEL_UPLOADS: usize = 4;
/// The timeout of one `host.sh` step, long enough to upload 100 MB at 1 Mbit/s or to wait for the package manager.
const STEP_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub const OMIT_HOST_HINT: &str =
    "omit this host, or remove it from the context: swarmctl context update NAME --ssh HOST,HOST";

/// Returns the listed hosts, or else the hosts and the cluster ID of the context. `verb` is the subcommand of `cluster`.
pub fn hosts_or_context(
    listed: &[Destination],
    context: Result<Target>,
    verb: &str,
) -> Result<(Vec<Destination>, Option<String>)> {
    match context {
        _ if !listed.is_empty() => Ok((listed.to_vec(), None)),
        Ok(Target::SshManagers { hosts, cluster, .. }) => Ok((hosts, Some(cluster))),
        other => {
            let reason =
                other.map_or_else(|it| it.to_one_line(), |_| "the context has no SSH hosts".to_owned());
            Err(Failure::usage(format!("no hosts to {verb}"))
                .cause(reason)
                .hint(format!("swarmctl cluster {verb} USER@HOST...")))
        }
    }
}

pub struct Host {
    pub destination: Destination,
    pub hostname: String,
    pub platform: Platform,
    pub runs_daemon: bool,
    pub has_package_manager: bool,
    runs_cloud_init: bool,
}

/// A package that is unpacked on a host.
pub struct Staged {
    /// The version that the package's programs report.
    pub version: String,
    /// Whether the host already runs the package's programs.
    pub is_current: bool,
}

/// A connection to a host's daemon, and the daemon's status at that time.
pub struct DaemonConnection {
    pub client: Client,
    pub local: LocalClient<Channel>,
    pub status: v1::LocalStatus,
}

impl DaemonConnection {
    async fn new(client: Client) -> Result<Self> {
        let mut local = LocalClient::new(client.channel());
        let status = local.status(v1::LocalStatusRequest {}).await?.into_inner();
        Ok(Self { client, local, status })
    }

    /// Returns the same connection with an up-to-date status.
    pub async fn refreshed(&self) -> Result<Self> {
        Self::new(self.client.clone()).await
    }
}

impl Host {
    /// Inspects the hosts without changing them. Logs in to one host at a time, because `ssh` may prompt the user.
    pub async fn probe_all(destinations: &[Destination], accept_new_keys: bool) -> Result<Vec<Self>> {
        ssh::set_listed_hosts(destinations, accept_new_keys);
        let mut hosts = Vec::new();
        for (index, destination) in destinations.iter().enumerate() {
            if destinations[..index].contains(destination) {
                return Err(Failure::usage(format!("host {destination} is listed twice")));
            }
            eprintln!("{destination}: connecting");
            let output =
                ssh::run(destination, &script_command(&["probe"]), Stdio::null(), LOGIN_TIMEOUT).await?;
            let invalid = || {
                Failure::failed(format!("{destination}: cannot check the host: unexpected output over SSH"))
                    .cause(output.trim())
            };
            hosts.push(Self::from_probe(destination, &output).ok_or_else(invalid)?);
        }
        Ok(hosts)
    }

    fn from_probe(destination: &Destination, output: &str) -> Option<Self> {
        let fact = |key: &str| fact(output, key);
        let platform = Platform {
            arch: fact("arch")?.to_owned(),
            glibc: GlibcVersion::parse(fact("glibc")?),
            native_format: PackageFormat::from_name(fact("native")?)?,
            installed_format: PackageFormat::from_name(fact("installed")?),
        };
        let runs_daemon = fact("pid")?.parse::<u32>().ok()? != 0;
        let hostname = fact("hostname")?.to_owned();
        let has_package_manager = !fact("packages")?.is_empty();
        let runs_cloud_init = fact("cloud_init")? == "running";
        let destination = destination.clone();
        Some(Self { destination, hostname, platform, runs_daemon, has_package_manager, runs_cloud_init })
    }

    pub fn report(&self, progress: impl Display) {
        eprintln!("{}: {progress}", self.destination);
    }

    pub fn failure(&self, failure: impl Into<Failure>) -> Failure {
        failure.into().with_subject(&self.destination.to_string())
    }

    /// Uploads and unpacks the package.
    pub async fn stage(&self, package: &Package) -> Result<Staged> {
        let file = std::fs::File::open(&package.path)?;
        self.report(format_args!("uploading {} ({})", package.name, format_memory(file.metadata()?.len())));
        let output = self.run_step(&["stage", package.format.name(), &package.sha256], file.into()).await?;
        let version = fact(&output, "version").unwrap_or_default().to_owned();
        Ok(Staged { version, is_current: fact(&output, "current") == Some("yes") })
    }

    /// Installs the staged package and starts or restarts the daemon.
    pub async fn activate(&self, package: &Package) -> Result<()> {
        self.report(if self.runs_cloud_init {
            "installing when cloud-init has finished"
        } else {
            "installing"
        });
        self.run_step(&["activate", package.format.name()], Stdio::null()).await.map(drop)
    }

    pub async fn remove_staged(&self) -> Result<()> {
        self.run_step(&["clean"], Stdio::null()).await.map(drop)
    }

    /// Runs `command`, or else upgrades all packages. After `limit`, the patch continues on the host.
    pub async fn patch(&self, command: Option<&str>, limit: Duration) -> Result<()> {
        self.report("patching; the output is in /run/swarm-patch.log on the host");
        let step = script_command(&["patch_host", command.unwrap_or_default()]);
        ssh::run(&self.destination, &step, Stdio::null(), limit).await.map(drop)
    }

    pub async fn needs_reboot(&self) -> Result<bool> {
        Ok(self.read_fact("check_reboot", "required").await? == "yes")
    }

    /// Whether the default data directory has a cluster membership or a volume.
    pub async fn has_data(&self) -> Result<bool> {
        Ok(self.read_fact("check_data", "data").await? == "yes")
    }

    pub async fn boot_id(&self) -> Result<String> {
        self.read_fact("print_boot_id", "boot").await
    }

    /// Requests a reboot. Only a new boot ID proves that it has happened.
    pub async fn reboot(&self) -> Result<()> {
        self.report("rebooting");
        match self.run_step(&["reboot_host"], Stdio::null()).await {
            // The shutdown may close the connection before the exit code arrives.
            Err(failure) if failure.code == FailureCode::Unreachable => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// Runs a step that prints `KEY=VALUE`, and returns the value.
    async fn read_fact(&self, step: &str, key: &str) -> Result<String> {
        let output = self.run_step(&[step], Stdio::null()).await?;
        let invalid = || self.failure(Failure::failed("unexpected output over SSH")).cause(output.trim());
        fact(&output, key).filter(|value| !value.is_empty()).map(str::to_owned).ok_or_else(invalid)
    }

    /// Connects like [`Self::connect_daemon`], and unlocks the manager if it is locked.
    pub async fn connect_unlocked(&self, swarmctl: &str, unlock_key: &str) -> Result<DaemonConnection> {
        let mut daemon = self.connect_daemon(swarmctl).await?;
        if daemon.status.locked {
            self.report("unlocking");
            let request = v1::UnlockRequest { unlock_key: unlock_key.to_owned() };
            daemon.local.unlock(request).await.map_err(|error| self.failure(error))?;
        }
        Ok(daemon)
    }

    /// Connects like [`Self::connect_daemon`], and waits for an init, join or restore of an interrupted command, which
    /// continues in the daemon.
    pub async fn connect_settled(&self) -> Result<DaemonConnection> {
        let mut daemon = self.connect_daemon("swarmctl").await?;
        if daemon.status.changing_membership {
            self.report("waiting for a change of the node's membership to finish");
        }
        let start = Instant::now();
        while daemon.status.changing_membership && start.elapsed() < MEMBERSHIP_CHANGE_TIMEOUT {
            tokio::time::sleep(MEMBERSHIP_POLL_INTERVAL).await;
            daemon = daemon.refreshed().await.map_err(|failure| self.failure(failure))?;
        }
        Ok(daemon)
    }

    async fn run_step(&self, step: &[&str], stdin: Stdio) -> Result<String> {
        ssh::run(&self.destination, &script_command(step), stdin, STEP_TIMEOUT).await
    }

    /// Connects to the host's daemon through the `swarmctl` binary at the given path on the host.
    pub async fn connect_daemon(&self, swarmctl: &str) -> Result<DaemonConnection> {
        let client = Client::for_node(Tunnel::to_node(self.destination.clone(), swarmctl).connect().await?);
        DaemonConnection::new(client).await.map_err(|failure| self.failure(failure))
    }
}

/// Returns the value of the last line `KEY=VALUE` in the output of a step.
fn fact<'a>(output: &'a str, key: &str) -> Option<&'a str> {
    output.lines().rev().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
}

fn script_command<'a>(step: &[&'a str]) -> Vec<&'a str> {
    [&["sh", "-c", HOST_SCRIPT, "sh"], step].concat()
}
