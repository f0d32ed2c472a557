//! Tests the Docker Engine API with unmodified clients.

mod access;
mod compose;
mod containers;
mod discovery;
mod files;
mod images;
mod live_changes;
mod mixed_scripts;
mod run_options;
mod scopes;
mod swarm_objects;
mod swarm_specs;

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use swarm_test_support::{Missing, run_bounded, skip};
use swarm_tests::e2e::{Cluster, KillOnDrop, Options, binary, busybox_image, demo_image, eventually};

/// A command that exits at once on SIGTERM.
const IDLE: &str = "sh -c 'trap exit TERM; echo ready; sleep 1d & wait'";

/// Finds a program that `tools/setup` installs. The environment variable `variable` overrides the path.
fn tool(path: &str, variable: &str) -> Option<PathBuf> {
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/tools").join(path);
    let program = Some(std::env::var_os(variable).map_or(installed, PathBuf::from)).filter(|it| it.exists());
    if program.is_none() {
        skip(Missing::Program, &format!("{path} not found; tools/test installs it, or set {variable}"));
    }
    program
}

/// A shell in the cluster's directory, where `docker` and `swarmctl` use one node.
struct Shell {
    directory: PathBuf,
    path: String,
    swarmd: PathBuf,
}

/// Starts a cluster with the images `busybox:1` and `demo:1`, and a shell that uses the last manager.
fn start(options: Options) -> Option<(Cluster, Shell)> {
    let programs = [tool("docker-cli/bin/docker", "DOCKER_CLI")?, binary("swarmctl")];
    let [docker, swarmctl] = programs.map(|program| program.parent().unwrap().display().to_string());
    let path = format!("{docker}:{swarmctl}:{}", std::env::var("PATH").unwrap());
    let node = options.managers.max(1);
    let cluster = Cluster::with(options);
    let shell = Shell { directory: cluster.directory().to_owned(), path, swarmd: cluster.socket(node) };
    for image in [busybox_image("busybox:1"), demo_image("demo:1", "1")] {
        let archive = image.write(cluster.directory());
        shell.check(
            &format!("docker load -i {}", archive.display()),
            &format!("Loaded image: {}", image.name),
        );
    }
    Some((cluster, shell))
}

impl Shell {
    fn socket(&self) -> PathBuf {
        self.swarmd.with_extension("docker.sock")
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-eo", "pipefail", "-c", line]).current_dir(&self.directory).env_clear();
        command.env("PATH", &self.path).env("HOME", &self.directory);
        command.env("DOCKER_HOST", format!("unix://{}", self.socket().display()));
        command.env("SWARM_HOST", format!("unix://{}", self.swarmd.display()));
        command
    }

    fn run(&self, line: &str) -> Result<String, String> {
        let output = run_bounded(&mut self.command(line)).unwrap_or_else(|error| panic!("{line}: {error}"));
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).trim().to_owned());
        if output.status.success() {
            Ok(stdout)
        } else {
            Err(format!("{}: {stdout}\n{stderr}", output.status))
        }
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run(line).expect(line)
    }

    #[track_caller]
    fn check(&self, line: &str, expected: &str) {
        assert_eq!(self.ok(line), expected, "{line}");
    }

    #[track_caller]
    fn fails(&self, line: &str, expected: &str) {
        let error = self.run(line).expect_err(line);
        assert!(error.contains(expected), "{line}: {error}");
    }

    fn wait_for_output(&self, line: &str, expected: &str) {
        eventually(&format!("{line} prints {expected:?}"), || {
            self.run(line).and_then(|output| if output == expected { Ok(()) } else { Err(output) })
        });
    }

    fn background(&self, line: &str, output: &str) -> KillOnDrop {
        let output = File::create(self.directory.join(output)).unwrap();
        KillOnDrop(self.command(&format!("exec {line}")).stdin(Stdio::null()).stdout(output).spawn().unwrap())
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.directory.join(name), text).unwrap();
    }
}

/// Sends a raw API request, where `target` is the method and path. Returns the status and the JSON body.
fn request(socket: &Path, target: &str, body: &str) -> (u16, Value) {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(180))).unwrap();
    stream
        .write_all(format!("{target} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
}
