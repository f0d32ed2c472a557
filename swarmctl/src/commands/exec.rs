//! `exec` and `attach`: connect the user to the input and output of a command in a task.
//!
//! `cp`, `stats` and `top` use the same kind of task stream.

mod await_task;
pub mod stats;
mod terminal;

use std::io::{IsTerminal, Write};
use std::process::ExitCode;

use swarm_pki::link;
use swarm_proto::task_stream::Window;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::{Detach, InputEnd, Message as TaskRequest};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::cli::detach_keys::DetachKeys;
use crate::cli::{AttachArgs, ExecArgs};
use crate::connection::client::Client;
use crate::connection::task_stream::{TaskSender, disconnected_error, new_request_stream, send_to_task};
use crate::failure::{Failure, FailureCode, Result};
pub use await_task::{await_replica, await_task};
use terminal::{RawModeGuard, read_stdin, window_size};

/// After this many signals, swarmctl stops waiting for a command that ignores them.
const MAX_INTERRUPTS: u32 = 3;
/// A shell's exit code for a program killed by a signal is this base plus the signal number.
pub const SIGNAL_EXIT_BASE: u8 = 128;

pub enum SessionOutcome {
    Exited(i32),
    /// The user detached, and the command keeps running.
    Detached,
    /// The command was not started.
    Rejected(v1::TaskStreamRefused),
}

impl SessionOutcome {
    fn exit_code(self) -> ExitCode {
        match self {
            Self::Exited(code) => exit_code(code),
            Self::Detached => ExitCode::SUCCESS,
            Self::Rejected(refused) => {
                eprintln!("{}", Failure::failed(refused.reason));
                exit_code(refused.exit_code)
            }
        }
    }
}

struct SessionOptions {
    forward_stdin: bool,
    /// The keys that detach from the task. They apply only if the task also has a terminal.
    detach_keys: DetachKeys,
}

pub async fn exec(client: &Client, args: ExecArgs) -> Result<ExitCode> {
    let (inbound, outbound, options) = start_command(client, args).await?;
    Ok(run_session(inbound, outbound, options).await.map_err(explain_lost_link)?.exit_code())
}

/// Lets the manager tell the loss of this client's link from its exit.
fn identified<T>(messages: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(messages);
    if let Ok(tag) = link::client_tag().to_string().parse() {
        request.metadata_mut().insert(link::CLIENT_HEADER, tag);
    }
    request
}

pub fn explain_lost_link(failure: Failure) -> Failure {
    if !link::was_lost() {
        return failure;
    }
    Failure::new(FailureCode::Unreachable, "lost the connection to the cluster; the command still runs, unless it needs more input")
.cause("no manager could be reached for over a minute, so the rest of the output and the exit code are unknown")
.hint("check the command's result before you repeat it: swarmctl top TASK")
}

/// Returns as soon as the command has started, and leaves it running.
pub async fn exec_detached(client: &Client, args: ExecArgs) -> Result<ExitCode> {
    let (mut inbound, outbound, _) = start_command(client, args).await?;
    match inbound.message().await?.and_then(|message| message.message) {
        Some(TaskReply::Begun(_)) => detach(&mut inbound, outbound).await,
        Some(TaskReply::Refused(refused)) => return Ok(SessionOutcome::Rejected(refused).exit_code()),
        _ => return Err(disconnected_error()),
    }
    Ok(ExitCode::SUCCESS)
}

async fn detach(inbound: &mut Streaming<v1::FromTask>, outbound: TaskSender) {
    send_to_task(&outbound, TaskRequest::Detach(Detach {})).await;
    drop(outbound);
    // The agent closes the stream once it has received the detach message.
    while let Ok(Some(_)) = inbound.message().await {}
}

async fn start_command(
    client: &Client,
    args: ExecArgs,
) -> Result<(Streaming<v1::FromTask>, TaskSender, SessionOptions)> {
    let ExecArgs { interactive, tty, no_tty, user, workdir, env, detach_keys, task, command, preview: _ } =
        args;
    let interactive = interactive.unwrap_or(no_tty);
    if tty && interactive && !std::io::stdin().is_terminal() {
        return Err(Failure::usage("cannot use -t: stdin is not a terminal").hint("retry without -t"));
    }
    await_task(client, &task).await;
    let env = env.into_iter().flatten().collect();
    let terminal = tty.then(|| window_size().unwrap_or(v1::WindowSize { columns: 80, rows: 24 }));
    let command = v1::ExecCommand { args: command, env, user, workdir, stdin: interactive, terminal };
    let begin = v1::BeginTaskStream { task, what: Some(What::Exec(command)) };
    let (outbound, queue) = new_request_stream(begin).await;
    let inbound = client.task_streams().exec(identified(queue)).await?.into_inner();
    Ok((inbound, outbound, SessionOptions { forward_stdin: interactive, detach_keys }))
}

/// Whether stdin and stdout are both terminals. Compose then allocates a TTY by default.
pub fn is_on_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

pub async fn attach(client: &Client, args: AttachArgs) -> Result<ExitCode> {
    let AttachArgs { no_stdin, detach_keys, task } = args;
    Ok(attach_to(client, task, v1::AttachCommand { stdin: !no_stdin, ..Default::default() }, detach_keys)
        .await?
        .exit_code())
}

pub async fn attach_to(
    client: &Client,
    task: String,
    command: v1::AttachCommand,
    detach_keys: DetachKeys,
) -> Result<SessionOutcome> {
    let (forward_stdin, command) = (command.stdin, v1::AttachCommand { terminal: window_size(), ..command });
    let begin = v1::BeginTaskStream { task, what: Some(What::Attach(command)) };
    let (outbound, queue) = new_request_stream(begin).await;
    let inbound = client.task_streams().attach(identified(queue)).await?.into_inner();
    run_session(inbound, outbound, SessionOptions { forward_stdin, detach_keys }).await
}

/// Relays input, output and signals until the command exits or the user detaches.
async fn run_session(
    mut inbound: Streaming<v1::FromTask>,
    outbound: TaskSender,
    options: SessionOptions,
) -> Result<SessionOutcome> {
    let begun = match inbound.message().await?.and_then(|message| message.message) {
        Some(TaskReply::Begun(begun)) => begun,
        Some(TaskReply::Refused(refused)) => return Ok(SessionOutcome::Rejected(refused)),
        _ => return Err(disconnected_error()),
    };
    let raw = RawModeGuard::enter(begun.terminal && options.forward_stdin);
    let window = Window::default();
    let (detach_tx, mut detach_rx) = mpsc::channel(1);
    if options.forward_stdin {
        let keys = raw.is_some().then_some(options.detach_keys);
        tokio::spawn(forward_input(keys, outbound.clone(), window.clone(), detach_tx));
    }
    let mut signals = Signals::install(begun.terminal)?;
    loop {
        tokio::select! {
            message = inbound.message() => match message?.and_then(|message| message.message) {
                Some(TaskReply::Stdout(bytes)) => write_output(&mut std::io::stdout(), &bytes, &outbound).await?,
                Some(TaskReply::Stderr(bytes)) => write_output(&mut std::io::stderr(), &bytes, &outbound).await?,
                Some(TaskReply::Taken(pieces)) => window.release(pieces),
                // In raw mode the cursor may be anywhere in a line, so the notice gets explicit line breaks around it.
                Some(TaskReply::Notice(notice)) if raw.is_some() => eprint!("\r\n{notice}\r\n"),
                Some(TaskReply::Notice(notice)) => eprintln!("{notice}"),
                Some(TaskReply::Ended(ended)) => return Ok(SessionOutcome::Exited(ended.exit_code)),
                Some(
                    TaskReply::StreamId(_)
                    | TaskReply::Begun(_)
                    | TaskReply::Refused(_)
                    | TaskReply::Figures(_)
                    | TaskReply::Processes(_)
                    | TaskReply::Build(_)
                    | TaskReply::BackupProgress(_)
                    | TaskReply::Backup(_)
                    | TaskReply::Networks(_) | TaskReply::TrashEntry(_) | TaskReply::TrashReceipt(_)
                    | TaskReply::StoredCopy(_) | TaskReply::ReplacedMount(_),
                )
                | None => return Err(disconnected_error()),
            },
            Some(()) = detach_rx.recv() => {
                drop(raw);
                detach(&mut inbound, outbound).await;
                eprintln!("\ndetached from {} on {}; the task keeps running", begun.task_name, begun.node_hostname);
                return Ok(SessionOutcome::Detached);
            }
            caught = signals.next() => match caught {
                CaughtSignal::Resized => if let Some(size) = window_size() {
                    send_to_task(&outbound, TaskRequest::Resize(size)).await;
                },
                CaughtSignal::Signal(number) => send_to_task(&outbound, TaskRequest::Signal(number)).await,
                CaughtSignal::ForceExit(number) => return Ok(SessionOutcome::Exited(i32::from(SIGNAL_EXIT_BASE + number))),
            },
        }
    }
}

pub fn exit_code(code: i32) -> ExitCode {
    u8::try_from(code & 0xff).unwrap_or(1).into()
}

/// Writes a chunk of output and acknowledges it, so that the node may send the next chunk.
async fn write_output(to: &mut impl Write, bytes: &[u8], outbound: &TaskSender) -> Result<()> {
    to.write_all(bytes)?;
    to.flush()?;
    send_to_task(outbound, TaskRequest::Taken(1)).await;
    Ok(())
}

/// Forwards stdin to the task until EOF or until the detach keys are pressed.
async fn forward_input(
    mut keys: Option<DetachKeys>,
    outbound: TaskSender,
    window: Window,
    detach_tx: mpsc::Sender<()>,
) {
    let mut chunks = read_stdin();
    while let Some(chunk) = chunks.recv().await {
        let (chunk, should_detach) = match &mut keys {
            Some(keys) => keys.scan_input(&chunk),
            None => (chunk, false),
        };
        if !chunk.is_empty() {
            window.acquire().await;
            send_to_task(&outbound, TaskRequest::Input(chunk.into())).await;
        }
        if should_detach {
            let _ = detach_tx.send(()).await;
            return;
        }
    }
    send_to_task(&outbound, TaskRequest::InputEnd(InputEnd {})).await;
}

/// The signals that this process catches and forwards to the command.
struct Signals {
    resized: Option<Signal>,
    interrupt: Signal,
    quit: Signal,
    terminate: Signal,
    hang_up: Signal,
    interrupt_count: u32,
}

enum CaughtSignal {
    Resized,
    Signal(u32),
    /// `MAX_INTERRUPTS` signals were caught without the command exiting. Holds the last signal's number.
    ForceExit(u8),
}

impl Signals {
    fn install(terminal: bool) -> Result<Self> {
        Ok(Self {
            resized: terminal.then(|| signal(SignalKind::window_change())).transpose()?,
            interrupt: signal(SignalKind::interrupt())?,
            quit: signal(SignalKind::quit())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
            interrupt_count: 0,
        })
    }

    async fn next(&mut self) -> CaughtSignal {
        let resized = async {
            match &mut self.resized {
                Some(resized) => resized.recv().await,
                None => std::future::pending().await,
            }
        };
        let kind = tokio::select! {
            _ = resized => return CaughtSignal::Resized,
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = self.quit.recv() => SignalKind::quit(),
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.hang_up.recv() => SignalKind::hangup(),
        };
        crate::display::plugin_signal::record_own_signal();
        self.interrupt_count += 1;
        let number = u8::try_from(kind.as_raw_value()).unwrap_or(0);
        if self.interrupt_count >= MAX_INTERRUPTS {
            CaughtSignal::ForceExit(number)
        } else {
            CaughtSignal::Signal(number.into())
        }
    }
}
