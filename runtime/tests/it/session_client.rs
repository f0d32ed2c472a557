//! A test client for exec and attach sessions, which polls and reads until the command exits.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use swarm_runtime::{Container, ExecSpec, Session, SessionError, SessionEvent, StdioStreams, WindowSize};
use swarm_test_support::Deadline;

use crate::support::WAIT_TIMEOUT;

/// A session with the output and events that were read from it so far.
pub struct SessionClient {
    pub session: Session,
    pub streams: StdioStreams,
    pub stdout: String,
    pub stderr: String,
    pub events: Vec<SessionEvent>,
}

pub fn command<const N: usize>(args: [&str; N]) -> ExecSpec {
    ExecSpec { args: args.map(str::to_owned).to_vec(), ..ExecSpec::default() }
}

pub fn shell(script: &str) -> ExecSpec {
    command(["sh", "-c", script])
}

/// Returns a spec that runs a script in a terminal of the default size.
pub fn in_terminal(script: &str) -> ExecSpec {
    ExecSpec { terminal: Some(WindowSize::default()), ..shell(script) }
}

/// Runs a command that must succeed, and returns its stdout.
pub fn output(container: &Container, command: &ExecSpec) -> String {
    let mut client = SessionClient::exec(container, command).unwrap();
    assert_eq!(client.wait_exit(), (0, None), "{}{}", client.stdout, client.stderr);
    client.stdout
}

/// Returns the exit code and reason with which the command is rejected.
pub fn exec_rejection(container: &Container, command: &ExecSpec) -> (i32, String) {
    match container.exec(command) {
        Err(SessionError::Rejected { code, reason, .. }) => (code, reason),
        other => panic!("{:?} is not refused: {other:?}", command.args),
    }
}

impl SessionClient {
    pub fn exec(container: &Container, command: &ExecSpec) -> Result<Self, SessionError> {
        container.exec(command).map(Self::new)
    }

    pub fn new((session, streams): (Session, StdioStreams)) -> Self {
        Self { session, streams, stdout: String::new(), stderr: String::new(), events: Vec::new() }
    }

    pub fn write(&self, text: &str) {
        let stdin = self.streams.stdin.as_ref().unwrap();
        assert_eq!(rustix::io::write(stdin, text.as_bytes()).unwrap(), text.len());
    }

    pub fn wait_for(&mut self, text: &str) {
        let deadline = Deadline::after(*WAIT_TIMEOUT);
        while !self.stdout.contains(text) {
            deadline.check(text);
            assert!(self.read_more().is_none(), "it ended without {text:?}: {:?}", self.stdout);
        }
    }

    pub fn wait_exit(&mut self) -> (i32, Option<i32>) {
        let deadline = Deadline::after(*WAIT_TIMEOUT);
        loop {
            deadline.check("the session to end");
            if let Some(ended) = self.read_more() {
                return ended;
            }
        }
    }

    fn read_more(&mut self) -> Option<(i32, Option<i32>)> {
        let StdioStreams { stdout, stderr, .. } = &self.streams;
        let files =
            [Some(self.session.as_fd()), stdout.as_ref().map(AsFd::as_fd), stderr.as_ref().map(AsFd::as_fd)];
        let mut files: Vec<_> =
            files.into_iter().flatten().map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN)).collect();
        let timeout = Timespec::try_from(*WAIT_TIMEOUT).unwrap();
        assert!(poll(&mut files, Some(&timeout)).unwrap() > 0, "nothing happens: {:?}", self.stdout);
        // Read the event first, so that all output from before an exit is drained below.
        let event = match self.session.next_event() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            event => Some(event.unwrap()),
        };
        drain(&mut self.streams.stdout, &mut self.stdout);
        drain(&mut self.streams.stderr, &mut self.stderr);
        self.events.extend(event);
        match event {
            Some(SessionEvent::Exited { code, signal }) => Some((code, signal)),
            Some(SessionEvent::ShimLost) => panic!("the session is lost: {:?}", self.stdout),
            Some(SessionEvent::OutputSkipped) | None => None,
        }
    }
}

fn drain(file: &mut Option<OwnedFd>, text: &mut String) {
    while let Some(open) = file {
        let mut bytes = [0; 4096];
        match rustix::io::read(&*open, &mut bytes) {
            Ok(0) | Err(Errno::IO) => *file = None,
            Ok(length) => text.push_str(&String::from_utf8_lossy(&bytes[..length])),
            Err(Errno::AGAIN) => return,
            Err(error) => panic!("{error}"),
        }
    }
}
