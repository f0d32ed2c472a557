//! The web dashboard that `swarmctl ui` serves on the loopback interface. It shows problems, their causes and fixes.
//!
//! Managers diagnose the problems (`proto/swarm/v1/overview.proto`); this crate only renders them. All text from a
//! cluster is untrusted. `access` authenticates requests, and `run_command` decides which commands may run.
#![forbid(unsafe_code)]

mod access;
mod applications;
mod cluster_watch;
mod connection_owner;
mod event_stream;
mod failure_logs;
mod http_server;
mod parts;
mod polled;
mod queries;
mod run_command;
mod screens;
mod shared_state;
mod terminal;
mod text;
mod view;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use swarm_client::Api;
use swarm_model::OperatorRole;
use tokio::net::TcpListener;

use access::AccessGuard;
use cluster_watch::ClusterWatcher;
use parts::AccessLevel;
use run_command::CommandRunner;
pub use run_command::is_dashboard_command;
use shared_state::{Dashboard, ObjectLists};
use terminal::Terminals;

pub use cluster_watch::ErrorFormatter;

pub struct DashboardConfig {
    /// The cluster's display name.
    pub cluster: String,
    pub role: OperatorRole,
    pub api: Api,
    pub format_error: ErrorFormatter,
    /// The path of `swarmctl`. `cluster_args` holds the leading arguments that select the cluster.
    pub program: PathBuf,
    pub cluster_args: Vec<String>,
    /// Checks that the arguments form a command that exits on its own and needs no terminal.
    pub check_command: fn(&[String]) -> Result<(), String>,
}

pub struct DashboardServer {
    listener: TcpListener,
    guard: Arc<AccessGuard>,
}

impl DashboardServer {
    /// Binds `port` on the loopback interface. Port 0 selects any free port.
    pub async fn listen(port: u16) -> std::io::Result<Self> {
        let listener = TcpListener::bind((std::net::Ipv4Addr::LOCALHOST, port)).await?;
        let guard = Arc::new(AccessGuard::new(listener.local_addr()?.port()));
        Ok(Self { listener, guard })
    }

    /// Returns the URL to print for the user. It contains the secret that authenticates a browser.
    pub fn url(&self) -> String {
        self.guard.url()
    }

    /// Returns the URL for launching a browser. It works only once, because other local users may see it.
    pub fn single_use_url(&self) -> String {
        self.guard.single_use_url()
    }

    /// Serves requests until the future is dropped.
    pub async fn serve(self, config: DashboardConfig) {
        let DashboardConfig { cluster, role, api, format_error, program, cluster_args, check_command } =
            config;
        let api = api.compressed();
        let terminals = Arc::new(Terminals::new(api.clone(), format_error));
        let site = Dashboard {
            name: cluster,
            access_level: if role == OperatorRole::ReadOnly {
                AccessLevel::ReadOnly
            } else {
                AccessLevel::RunCommands
            },
            cluster: ClusterWatcher::start(api, format_error),
            runner: CommandRunner::new(program, cluster_args, check_command),
            lists: ObjectLists::default(),
            stream_evictors: Mutex::new(VecDeque::new()),
        };
        http_server::serve(self.listener, self.guard, Arc::new(site), terminals).await;
    }
}
