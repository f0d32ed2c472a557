//! Sends commands to a test cluster, through `swarmctl` or gRPC.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use hyper_util::rt::TokioIo;
use swarm_model::STATE_FORMAT;
use swarm_proto::v1;
use swarm_proto::v1::services_client::ServicesClient;
use swarm_test_support::BoundedChild;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Uri};

use super::Cluster;
use crate::e2e::{Archive, Arguments, Output, binary, busybox_image, demo_image};

impl Cluster {
    /// Runs `swarmctl` against node 1.
    pub fn ctl(&self, arguments: impl Arguments) -> Output {
        self.ctl_at(1, arguments)
    }

    pub fn ctl_at(&self, number: u16, arguments: impl Arguments) -> Output {
        Output::of(&mut self.ctl_command(number, arguments))
    }

    /// Like [`Cluster::ctl_at`], but runs the given `swarmctl`, e.g. of another version.
    pub fn ctl_with(&self, swarmctl: &Path, number: u16, arguments: impl Arguments) -> Output {
        Output::of(self.base_command(swarmctl, number).args(arguments.words()))
    }

    /// Like [`Cluster::ctl_at`], but writes `input` to stdin.
    pub fn ctl_with_stdin(&self, number: u16, arguments: impl Arguments, input: &[u8]) -> Output {
        let mut command = self.ctl_command(number, arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("swarmctl starts");
        let mut stdin = child.stdin.take().expect("stdin is piped");
        std::thread::scope(|scope| {
            scope.spawn(move || stdin.write_all(input).expect("swarmctl reads its input"));
            child.output_bounded().expect("swarmctl exits").into()
        })
    }

    fn base_command(&self, swarmctl: &Path, number: u16) -> Command {
        let mut command = Command::new(swarmctl);
        command.arg("-H").arg(format!("unix://{}", self.socket(number).display()));
        // All nodes of a test share the client's file system. Tests of host paths override this variable.
        command.env("SWARMCTL_PROJECT_FILES", "upload");
        command
    }

    /// Builds a `swarmctl` command for a node without running it.
    pub fn ctl_command(&self, number: u16, arguments: impl Arguments) -> Command {
        let swarmctl = self.options.swarmctl.clone().unwrap_or_else(|| binary("swarmctl"));
        let mut command = self.base_command(&swarmctl, number);
        let words = arguments.words();
        match &words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["service", "create", rest @ ..] => {
                command.args(["service", "create"]).args(short_timers(rest)).args(rest)
            }
            all => command.args(all),
        };
        command
    }

    /// Runs `swarmctl` against node 1 and returns its stdout. Panics if the command fails.
    #[track_caller]
    pub fn ctl_ok(&self, arguments: impl Arguments) -> String {
        let Output { code, stdout, stderr } = self.ctl(arguments);
        assert_eq!(code, 0, "swarmctl {arguments:?}: {stdout}{stderr}");
        stdout
    }

    /// Asserts that `swarmctl` exits with `code` and prints `message` on stderr.
    #[track_caller]
    pub fn ctl_fails(&self, arguments: impl Arguments, code: i32, message: &str) {
        self.ctl(arguments).assert_exit(code, message);
    }

    /// Loads an image into the cluster, and returns the path of its archive.
    pub fn load(&self, image: &Archive) -> PathBuf {
        let path = image.write(self.directory());
        self.ctl_ok(&format!("image load -i '{}'", path.display()));
        path
    }

    /// Loads [`busybox_image`] as `busybox:1`.
    #[must_use]
    pub fn with_busybox(self) -> Self {
        self.load(&busybox_image("busybox:1"));
        self
    }

    /// Loads version 1 of [`demo_image`] as `demo:1`.
    #[must_use]
    pub fn with_demo(self) -> Self {
        self.load(&demo_image("demo:1", "1"));
        self
    }

    /// Updates a service `times` times in sequence through a node. `change` receives the index of the update.
    pub fn update_repeatedly(
        &self,
        number: u16,
        service: &str,
        times: u32,
        change: impl Fn(&mut v1::ServiceSpec, u32),
    ) {
        let edits = async {
            let mut services = ServicesClient::new(self.channel(number).await);
            let request = v1::GetServiceRequest { service: service.to_owned() };
            let mut current = services.get(request).await.expect("the service is there").into_inner();
            for time in 0..times {
                let mut spec = current.spec.expect("a service has a spec");
                change(&mut spec, time);
                let version = current.meta.expect("a service has a version").version;
                let update = v1::UpdateServiceRequest {
                    service_id: current.id,
                    version,
                    spec: Some(spec),
                    knows_format: STATE_FORMAT,
                    at_once: false,
                };
                let updated = services.update(update).await.expect("an update").into_inner();
                current = updated.service.expect("the updated service");
            }
        };
        tokio::runtime::Runtime::new().expect("a runtime").block_on(edits);
    }

    pub async fn channel(&self, number: u16) -> Channel {
        connect(&self.socket(number)).await.expect("the daemon listens")
    }
}

pub async fn connect(socket: &Path) -> Result<Channel, tonic::transport::Error> {
    let socket = socket.to_owned();
    let connector = tower::service_fn(move |_: Uri| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://local").connect_with_connector(connector).await
}

/// Returns `service create` flags that shorten each wait that `arguments` does not set.
fn short_timers(arguments: &[&str]) -> Vec<&'static str> {
    let mut flags = Vec::new();
    if !arguments.contains(&"--update-monitor") {
        flags.extend(["--update-monitor", "1s"]);
    }
    // The default command of this image ignores SIGTERM, so each stop would take the whole grace period.
    let only_sleeps = arguments.last().is_some_and(|last| last.starts_with("busybox:"));
    if only_sleeps && !arguments.iter().any(|it| it.starts_with("--stop-") || it.starts_with("--pre-stop")) {
        flags.extend(["--stop-grace-period", "1s"]);
    }
    flags
}
