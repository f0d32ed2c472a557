//! The shim's side of an exec or copy session.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::sockopt::set_socket_passcred;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, PidfdFlags, Signal as KnownSignal, WaitStatus, kill_process, pidfd_open};

use super::{Client, ClientEvent, SessionContext};
use crate::cgroup::Cgroup;
use crate::confidential;
use crate::container_directory::LaunchRecord;
use crate::exit::exit_code;
use crate::failure::Failure;
use crate::fd_passing::{self, JsonMessage, receive_json};
use crate::launch::stdio::{StdioSpec, resize};
use crate::launch::user_namespace::UserNamespace;
use crate::launch::{LaunchReport, copy_files, exec, fail_launch};
use crate::shim::control_protocol::{ControlResponse, Request, StdioStream};
use crate::signal::Signal;
use crate::spec::{CopySpec, ExecSpec};
use crate::sys::{self, Fork};

/// The read size for discarding the terminal output of a detached command.
const DISCARD_BYTES: usize = 4096;

#[derive(Debug)]
pub struct ExecSession {
    /// The socket on which the launching process reports progress or failure; `None` once the command runs.
    client: Option<Client>,
    /// The socket for launch reports; `None` once the command runs.
    report_socket: Option<OwnedFd>,
    /// The process that prepares and forks the command; `None` after it has exited.
    helper_pid: Option<Pid>,
    process: Option<Pid>,
    /// The client's ends of the pipes, until they are sent to the client.
    client_fds: Vec<(StdioStream, OwnedFd)>,
    /// The terminal's master end, which is also used for resizing.
    terminal_master: Option<OwnedFd>,
}

pub enum ExecOperation {
    Command(ExecSpec),
    Copy(CopySpec),
}

/// A started exec that is not yet associated with its client.
pub struct PendingExec(ExecSession);

impl PendingExec {
    pub fn for_client(self, client: Client) -> ExecSession {
        ExecSession { client: Some(client), ..self.0 }
    }
}

impl ExecSession {
    pub fn start(context: &SessionContext, operation: &ExecOperation) -> Result<PendingExec, Failure> {
        let failed = |error: io::Error| Failure::setup("start the command", &error);
        if let ExecOperation::Command(command) = operation {
            // The client may be a different version with different validation rules.
            command.validate().map_err(|invalid| Failure::setup("start the command", &invalid))?;
        }
        let mut launch = LaunchRecord::read(&context.directory).map_err(failed)?;
        // A paused container's cgroup would freeze the copy. It reads only regular files, so it needs no lease or device rule.
        if matches!(operation, ExecOperation::Copy(CopySpec::Out { .. })) && context.freeze_control.is_held()
        {
            launch.cgroup = Cgroup::INHERITED;
        }
        let init_pidfd =
            pidfd_open(context.init_pid, PidfdFlags::empty()).map_err(|error| failed(error.into()))?;
        if let Some(confidential) = &context.secrets_memfd {
            launch.spec.env.extend(confidential::read_env(confidential).map_err(failed)?);
        }

        let (report, report_end) = report_channel().map_err(failed)?;
        let (client_fds, stdio) = create_streams(operation).map_err(failed)?;
        // The write end is dropped, so a read returns EOF.
        let (null_input, _) = pipe_with(PipeFlags::CLOEXEC).map_err(|error| failed(error.into()))?;
        match fork_into_container(&launch.cgroup, context.init_pid)
            .map_err(|error| exec::fork_failure(&error))?
        {
            Fork::Child => {
                drop((client_fds, report));
                let user_namespace = launch
                    .spec
                    .private_users
                    .then(|| UserNamespace::of_process(context.init_pid.as_raw_pid()));
                let user_namespace = match user_namespace.transpose() {
                    Ok(user_namespace) => user_namespace,
                    Err(error) => fail_launch(
                        &report_end,
                        Failure::setup("open the container's user namespace", &error),
                    ),
                };
                let reaps_orphans =
                    matches!(operation, ExecOperation::Command(ExecSpec { is_probe: true, .. }));
                let inputs =
                    exec::ExecInputs { init_pidfd, user_namespace, stdio, null_input, reaps_orphans };
                match operation {
                    ExecOperation::Command(command) => {
                        match exec::build_exec_process(&launch.spec, command) {
                            Ok(process) => exec::run(&launch.cgroup, &process, inputs, report_end),
                            Err(failure) => fail_launch(&report_end, failure),
                        }
                    }
                    ExecOperation::Copy(client_fds) => {
                        copy_files::run(&launch, client_fds, inputs, report_end)
                    }
                }
            }
            Fork::Parent { child } => {
                let helper = Pid::from_raw(child).expect("a process number");
                Ok(PendingExec(Self {
                    client: None,
                    report_socket: Some(report),
                    helper_pid: Some(helper),
                    process: None,
                    client_fds,
                    terminal_master: None,
                }))
            }
        }
    }

    pub fn poll_fds(&self) -> [Option<BorrowedFd<'_>>; 3] {
        let detached_terminal = self.terminal_master.as_ref().filter(|_| self.client.is_none());
        [
            self.client.as_ref().map(AsFd::as_fd),
            self.report_socket.as_ref().map(AsFd::as_fd),
            detached_terminal.map(AsFd::as_fd),
        ]
    }

    /// Handles pending reports and one request. Returns `None` when the shim no longer needs the session.
    pub fn serve(mut self) -> Option<Self> {
        self = self.read_reports()?;
        let Some(client) = &self.client else { return self.discard_output() };
        match client.read_request() {
            ClientEvent::NoRequest => Some(self),
            ClientEvent::Disconnected => {
                self.hang_up();
                None
            }
            ClientEvent::Request(Request::Detach) => {
                self.client = None;
                self.terminal_master.is_some().then_some(self)
            }
            ClientEvent::Request(Request::Signal(number)) => {
                if let (Some(process), Ok(signal)) = (self.process, Signal::from_number(number)) {
                    // This is safe for an exited process, because its PID is not reused until the shim reaps it.
                    let _ = sys::signal_group(process, signal);
                }
                Some(self)
            }
            ClientEvent::Request(Request::Resize(size)) => {
                if let Some(terminal) = &self.terminal_master {
                    let _ = resize(terminal, size);
                }
                Some(self)
            }
            ClientEvent::Request(
                Request::State
                | Request::Exec(_)
                | Request::Copy(_)
                | Request::Attach(_)
                | Request::Lease(_)
                | Request::Pause(_)
                | Request::Resume
                | Request::Hold(_)
                | Request::CheckHeld
                | Request::Relay(_),
            ) => {
                client.reject("internal error: the container's supervisor process received an invalid request in an exec session".to_owned());
                Some(self)
            }
        }
    }

    /// Handles reports from the helper and the new process, until the command runs or fails to start.
    fn read_reports(mut self) -> Option<Self> {
        while let Some(report) = &self.report_socket {
            match receive_json::<LaunchReport>(report) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Ok(Some(JsonMessage { content: Ok(LaunchReport::AwaitingAck), sender, .. })) => {
                    self.process = sender;
                    let _ = fd_passing::send(report, b"!", &[]);
                }
                Ok(Some(JsonMessage { content: Ok(LaunchReport::Terminal), files, .. })) => {
                    // Only the command keeps the slave end, so the terminal hangs up when the command closes it.
                    self.terminal_master = files.into_iter().next();
                }
                Ok(Some(JsonMessage { content: Ok(LaunchReport::Executing), .. })) => {}
                Ok(Some(JsonMessage { content: Ok(LaunchReport::Failed(failure)), .. })) => {
                    self.reject(failure.shell_exit_code(), failure.to_string());
                    return None;
                }
                Ok(None) if self.process.is_some() => {
                    self.report_socket = None;
                    self.send_streams()?;
                }
                Ok(None | Some(_)) | Err(_) => {
                    let reason =
                        "the process was killed before it started: the container is exiting or out of memory";
                    self.reject(super::EXIT_SETUP_FAILED, reason.to_owned());
                    return None;
                }
            }
        }
        Some(self)
    }

    fn reject(&self, code: i32, reason: String) {
        if let Some(client) = &self.client {
            client.send(&ControlResponse::Rejected { code, reason });
        }
    }

    /// Sends the PID and the stdio descriptors to the client, once the command runs.
    fn send_streams(&mut self) -> Option<()> {
        if let Some(terminal) = &self.terminal_master {
            for name in [StdioStream::Stdin, StdioStream::Stdout] {
                self.client_fds.push((name, terminal.try_clone().ok()?));
            }
        }
        let (names, files): (Vec<_>, Vec<_>) = std::mem::take(&mut self.client_fds).into_iter().unzip();
        let pid = self.process?.as_raw_pid();
        let client = self.client.as_ref()?;
        let files: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        client.send_with_files(&ControlResponse::Open { pid, files: names }, &files);
        Some(())
    }

    /// Stops the command after its client has disconnected without detaching.
    fn hang_up(&self) {
        match (self.process, self.helper_pid) {
            (Some(process), _) => drop(sys::signal_group(process, Signal::HUP)),
            // Kill the helper, which may be blocked, e.g. on a file system of the container.
            (None, Some(helper)) => drop(kill_process(helper, KnownSignal::KILL)),
            // The helper has exited. The process that it forked exits by itself when the report socket closes.
            (None, None) => {}
        }
    }

    /// Discards a detached command's terminal output, because an unread terminal would block the command.
    fn discard_output(mut self) -> Option<Self> {
        let terminal = self.terminal_master.take()?;
        match rustix::io::read(&terminal, &mut [0; DISCARD_BYTES]) {
            Ok(1..) | Err(Errno::AGAIN | Errno::INTR) => {
                Some(Self { terminal_master: Some(terminal), ..self })
            }
            Ok(0) | Err(_) => None,
        }
    }

    /// Handles the exit of a child of the shim. Returns `None` if the session is over.
    pub fn on_child_exit(mut self, process: Pid, status: WaitStatus) -> Option<Self> {
        // Check the command first: in a copy session no command is forked, so the helper's PID is in both fields.
        if self.process != Some(process) {
            if self.helper_pid != Some(process) {
                return Some(self);
            }
            self.helper_pid = None;
            return self.read_reports();
        }
        // Report the start before the exit. The process has sent all its reports, even if the helper still runs.
        let mut this = self.read_reports()?;
        if this.report_socket.take().is_some() {
            this.send_streams()?;
        }
        if let Some(client) = &this.client {
            client.send(&ControlResponse::Exited {
                code: exit_code(status),
                signal: status.terminating_signal(),
            });
        }
        None
    }
}

/// A v2 cgroup accepts no process once it delegates controllers, as Docker or systemd in a container makes it do. The
/// child then joins the cgroup to which the container's first process has moved.
fn fork_into_container(cgroup: &Cgroup, init: Pid) -> io::Result<Fork> {
    let fork = |cgroup: &Cgroup| {
        sys::fork_into(cgroup.open_unified().map_err(io::Error::other)?.as_ref().map(AsFd::as_fd), 0)
    };
    match fork(cgroup) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            let membership = std::fs::read_to_string(format!("/proc/{}/cgroup", init.as_raw_pid()))?;
            fork(&cgroup.descendant(&membership).ok_or(error)?)
        }
        forked => forked,
    }
}

/// Creates the report socket with `SO_PASSCRED`, so that each message carries its sender's PID.
fn report_channel() -> io::Result<(OwnedFd, OwnedFd)> {
    let (report, end) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    set_socket_passcred(&report, true)?;
    rustix::io::ioctl_fionbio(&report, true)?;
    Ok((report, end))
}

type ClientFiles = Vec<(StdioStream, OwnedFd)>;

/// Creates the client's and the command's ends of the pipes. A terminal is instead created inside the container.
fn create_streams(operation: &ExecOperation) -> io::Result<(ClientFiles, StdioSpec)> {
    let needs_stdin = match operation {
        ExecOperation::Command(ExecSpec { terminal: Some(size), .. }) => {
            return Ok((Vec::new(), StdioSpec::Terminal(*size)));
        }
        ExecOperation::Command(command) => command.stdin,
        ExecOperation::Copy(files) => matches!(files, CopySpec::In { .. }),
    };
    let mut files = Vec::new();
    let stdin = if needs_stdin {
        let (inner, outer) = pipe_with(PipeFlags::CLOEXEC)?;
        files.push((StdioStream::Stdin, outer));
        Some(inner)
    } else {
        None
    };
    let (stdout, stdout_end) = pipe_with(PipeFlags::CLOEXEC)?;
    let (stderr, stderr_end) = pipe_with(PipeFlags::CLOEXEC)?;
    files.push((StdioStream::Stdout, stdout));
    files.push((StdioStream::Stderr, stderr));
    Ok((files, StdioSpec::Pipes { stdin, stdout: stdout_end, stderr: stderr_end }))
}
