//! Tests `swarmctl top` in a pseudo-terminal, against a mock manager that reports failing services.

use std::fs;
use std::io::{Read, Write};
use std::path::Path;
use std::pin::Pin;
use std::process::{Child, Command, Stdio};

use swarm_proto::v1;
use swarm_proto::v1::overview_server::{Overview, OverviewServer};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Server;
use tonic::{Request, Response, Status};

struct MockManager;

fn overview() -> v1::ClusterOverview {
    let subject = |id: &str| v1::Subject {
        kind: v1::ObjectKind::Service as i32,
        id: id.to_owned(),
        name: format!("shop_{id}"),
    };
    let problem = |id: &str| v1::Problem {
        id: id.to_owned(),
        subject: Some(subject(id)),
        cause: "it \u{1b}]0;fails\u{7}".to_owned(),
        remedies: vec![v1::Remedy { command: format!("swarmctl completion {id}"), ..Default::default() }],
        ..Default::default()
    };
    let problems = vec![problem("web"), problem("bash")];
    v1::ClusterOverview { at: 1, verdict: "Two services need you".to_owned(), problems, ..Default::default() }
}

impl Overview for MockManager {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::ClusterOverview, Status>> + Send>>;

    async fn get(&self, _: Request<v1::GetOverviewRequest>) -> Result<Response<v1::ClusterOverview>, Status> {
        Ok(Response::new(overview()))
    }

    async fn watch(&self, _: Request<v1::GetOverviewRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(overview())).chain(tokio_stream::pending()))))
    }

    async fn get_capacity(
        &self,
        _: Request<v1::GetCapacityRequest>,
    ) -> Result<Response<v1::CapacityReport>, Status> {
        Err(Status::unimplemented("top shows no capacity"))
    }

    async fn explain(&self, _: Request<v1::ExplainRequest>) -> Result<Response<v1::Explanation>, Status> {
        Ok(Response::new(v1::Explanation { verdict: "STORY-OF-WEB".to_owned(), ..Default::default() }))
    }
}

/// Serves the mock manager until the test process exits.
fn serve(socket: &Path) {
    let (socket, (ready, is_ready)) = (socket.to_owned(), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let listener = UnixListenerStream::new(UnixListener::bind(socket).unwrap());
            ready.send(()).unwrap();
            Server::builder()
                .add_service(OverviewServer::new(MockManager))
                .serve_with_incoming(listener)
                .await
        })
    });
    is_ready.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
}

struct Terminal {
    child: Child,
    output: String,
}

impl Terminal {
    fn wait_for(&mut self, text: &str) {
        while !self.output.contains(text) {
            let mut bytes = [0; 4096];
            let length = self.child.stdout.as_mut().unwrap().read(&mut bytes).unwrap();
            assert!(length > 0, "it ended without {text:?}: {:?}", self.output);
            self.output.push_str(&String::from_utf8_lossy(&bytes[..length]));
        }
        self.output = self.output.split_off(self.output.find(text).unwrap() + text.len());
    }

    fn press(&mut self, keys: &str) {
        self.child.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
    }
}

#[test]
fn the_terminal_is_restored_after_quit_and_after_sigterm() {
    let home = tempfile::tempdir().unwrap();
    serve(&home.path().join("socket"));
    let script = "stty rows 24 cols 80; stty -a > before; \
                  $SWARMCTL -H unix://$PWD/socket top; echo code $?; stty -a > after; \
                  sh -c 'echo $$ > pid; exec $SWARMCTL -H unix://$PWD/socket top'; echo code $?; stty -a > killed";
    fs::write(home.path().join("script"), script).unwrap();
    // `timeout` kills the test's script if it hangs.
    let mut command = Command::new("timeout");
    command.args(["60", "script", "-qfec", "sh ./script", "/dev/null"]).current_dir(home.path());
    command.env("SWARMCTL", env!("CARGO_BIN_EXE_swarmctl")).env("SHELL", "/bin/sh");
    command.env("TERM", "xterm").env("LC_ALL", "C.UTF-8").env_remove("NO_COLOR");
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut terminal = Terminal { child, output: String::new() };

    terminal.wait_for("\x1b[?1049h");
    terminal.wait_for("Two services need you");
    assert!(!terminal.output.contains("\x1b]0;"), "{:?}", terminal.output);
    terminal.press("\r");
    terminal.wait_for("STORY-OF-WEB");
    // Go back, move down, and run a remedy. After confirmation, the command takes over the terminal.
    terminal.press("\x7fj1");
    terminal.wait_for("run?");
    terminal.press("y");
    terminal.wait_for("\x1b[?1049l");
    terminal.wait_for("_swarmctl()");
    terminal.wait_for("press any key to return");
    terminal.press(" ");
    terminal.wait_for("Two services need you");
    terminal.press("q");
    terminal.wait_for("\x1b[?1049l");
    terminal.wait_for("code 0");

    terminal.wait_for("Two services need you");
    let state = |name| fs::read_to_string(home.path().join(name)).unwrap();
    // Use the shell's builtin `kill`, because a minimal Debian has no `kill` program.
    Command::new("sh").args(["-c", "kill $0", state("pid").trim()]).status().unwrap();
    terminal.wait_for("\x1b[?1049l");
    terminal.wait_for("code 143");
    terminal.child.wait().unwrap();
    assert!(state("before").contains(" icanon "));
    assert_eq!((&state("before"), &state("before")), (&state("after"), &state("killed")));
}
