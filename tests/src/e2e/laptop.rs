//! An operator's machine, which has `swarmctl` but no `swarmd`.

use std::path::PathBuf;
use std::process::Command;

use super::{Arguments, Cluster, Output, binary};

/// A client machine outside the cluster's network, with a private directory for contexts.
#[derive(Debug)]
pub struct Laptop(PathBuf);

impl Laptop {
    pub fn new(cluster: &Cluster, name: &str) -> Self {
        Self(cluster.directory().join(name))
    }

    /// A laptop whose context connects to node 1 as a new operator.
    pub fn connect(cluster: &Cluster, name: &str, role: &str) -> Self {
        let (laptop, token) = (
            Self::new(cluster, name),
            cluster.ctl_ok(&["cluster", "operator-token", "-q", "--name", name, "--role", role]),
        );
        laptop.ok(&format!("context create prod --manager {} --token {}", cluster.address(1), token.trim()));
        laptop
    }

    pub fn command(&self, arguments: impl Arguments) -> Command {
        let mut command = Command::new(binary("swarmctl"));
        command.args(arguments.words());
        command.env("XDG_CONFIG_HOME", &self.0).env("SWARMCTL_PROJECT_FILES", "upload");
        command
            .env("PATH", format!("{}/bin:{}", self.0.display(), std::env::var("PATH").expect("PATH is set")));
        for variable in ["SWARMCTL_CONTEXT", "SWARM_HOST", "SWARMCTL_TOKEN"] {
            command.env_remove(variable);
        }
        command
    }

    pub fn ctl(&self, arguments: impl Arguments) -> Output {
        Output::of(&mut self.command(arguments))
    }

    pub fn ok(&self, arguments: impl Arguments) -> String {
        let output = self.ctl(arguments);
        assert_eq!(output.code, 0, "swarmctl {arguments:?}: {output:?}");
        output.stdout
    }

    #[track_caller]
    pub fn fails(&self, arguments: impl Arguments, code: i32, message: &str) {
        self.ctl(arguments).assert_exit(code, message);
    }
}
