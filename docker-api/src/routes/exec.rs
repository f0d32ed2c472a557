//! `docker exec`: an instance is created, started, and then inspected for its exit code.

use std::sync::Arc;

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use tokio::sync::watch;
use tokio::time::Instant;

use super::attach::{Client, SessionOutcome, window_size};
use super::detach_keys::DetachKeys;
use crate::call::ApiCall;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::from_docker::{is_set, reject_if_set, str_or_empty};
use crate::response::{Framing, Input, Output, created, empty, hijack, json};
use crate::sessions::{Exec, ExecState};
use crate::task_stream::TaskStream;

/// The maximum size of the command and its environment.
const MAX_CONFIG_BYTES: usize = 128 << 10;
/// The exit code of a command that cannot be started, also if it is not found.
const FAILED_EXIT_CODE: i32 = 126;
const NOT_FOUND_EXIT_CODE: i32 = 127;
const DEFAULT_WINDOW_SIZE: v1::WindowSize = v1::WindowSize { columns: 80, rows: 24 };

pub async fn create(call: ApiCall) -> Result {
    let config: docker::ExecConfig = call.json().await?;
    // The ignored fields are stored, and applied when the command starts.
    let docker::ExecConfig {
        cmd,
        privileged,
        console_size,
        detach_keys,
        attach_stdin: _,
        attach_stdout: _,
        attach_stderr: _,
        tty: _,
        env: _,
        user: _,
        working_dir: _,
    } = &config;
    DetachKeys::parse(str_or_empty(detach_keys))?;
    if !is_set(cmd) {
        return Err(Error::invalid("No exec command specified"));
    }
    if serde_json::to_vec(&config).is_ok_and(|json| json.len() > MAX_CONFIG_BYTES) {
        return Err(Error::invalid(format!(
            "the command and its environment exceed the limit of {} KiB",
            MAX_CONFIG_BYTES >> 10
        )));
    }
    let container = Container::find(call.cluster(), &call.id).await?;
    if container.is_paused() {
        let id = container.id();
        return Err(Error::conflict(format!("Container {id} is paused, unpause the container before exec")));
    }
    // Every command in a privileged container is privileged.
    let gains_privileges = is_set(privileged) && !container.container_spec().privileged;
    reject_if_set(&[("exec --privileged in a container without --privileged", gains_privileges)])?;
    let size = match console_size.as_deref() {
        Some(&[rows, columns]) => parse_console_size(rows, columns),
        Some(_) | None => None,
    };
    let id = call.sessions().add_exec(Exec {
        container_id: container.id().to_owned(),
        task_id: container.running_task_id()?.to_owned(),
        config,
        window_size: watch::Sender::new(size),
        state: ExecState::Created { at: Instant::now() }.into(),
    })?;
    // Build the JSON by hand: Docker's `IdResponse` type spells the key `ID`, but docker-py requires `Id`.
    created(serde_json::json!({ "Id": id }))
}

fn parse_console_size<T: TryInto<u32>>(rows: T, columns: T) -> Option<v1::WindowSize> {
    Some(v1::WindowSize { rows: rows.try_into().ok()?, columns: columns.try_into().ok()? })
}

/// Records the exit code when it is dropped, also if the client disconnects.
struct RunningExec {
    exec: Arc<Exec>,
    /// `None` if the client has detached.
    exit_code: Option<i32>,
}

impl Drop for RunningExec {
    fn drop(&mut self) {
        let at = Instant::now();
        *self.exec.state.lock() =
            self.exit_code.map_or(ExecState::Detached { at }, |code| ExecState::Exited { at, code });
    }
}

impl RunningExec {
    fn claim(exec: Arc<Exec>) -> Result<Self> {
        match &mut *exec.state.lock() {
            state @ ExecState::Created { .. } => *state = ExecState::Running,
            ExecState::Running | ExecState::Detached { .. } | ExecState::Exited { .. } => {
                return Err(Error::conflict("the exec command has already run"));
            }
        }
        Ok(Self { exec, exit_code: Some(FAILED_EXIT_CODE) })
    }

    async fn open(&self, call: &ApiCall, stdin: bool) -> Result<TaskStream> {
        let config = &self.exec.config;
        let env = config.env.iter().flatten().filter(|entry| !entry.is_empty()).cloned().collect();
        let command = v1::ExecCommand {
            args: config.cmd.clone().unwrap_or_default(),
            env,
            user: str_or_empty(&config.user).to_owned(),
            workdir: str_or_empty(&config.working_dir).to_owned(),
            stdin,
            terminal: is_set(&config.tty)
                .then(|| self.exec.window_size.borrow().unwrap_or(DEFAULT_WINDOW_SIZE)),
        };
        TaskStream::open(call.cluster(), &self.exec.task_id, What::Exec(command)).await
    }

    async fn finish(
        mut self,
        stream: Result<TaskStream>,
        input: Option<Input>,
        output: &Output,
        framing: Framing,
    ) {
        let mut window_size = self.exec.window_size.subscribe();
        if window_size.borrow().is_some() {
            window_size.mark_changed();
        }
        let config = &self.exec.config;
        let detach_keys =
            DetachKeys::parse(str_or_empty(&config.detach_keys)).ok().filter(|_| is_set(&config.tty));
        match async { Client { input, detach_keys, output, framing, window_size }.relay(stream?).await }.await
        {
            Ok(SessionOutcome::Exited(code)) => self.exit_code = Some(code),
            Ok(SessionOutcome::Detached) => self.exit_code = None,
            Ok(SessionOutcome::Rejected(rejection)) => {
                let is_missing = rejection.exit_code == NOT_FOUND_EXIT_CODE;
                self.exit_code = Some(if is_missing { FAILED_EXIT_CODE } else { rejection.exit_code });
                output.send_notice(framing, &rejection.reason).await;
            }
            Err(error) => output.send_notice(framing, &error.message).await,
        }
    }
}

pub async fn start(call: ApiCall) -> Result {
    let docker::ExecStartConfig { detach, tty, console_size } = call.json().await?;
    let running = RunningExec::claim(call.sessions().exec(&call.id)?)?;
    if let Some(&[rows, columns]) = console_size.as_deref() {
        running.exec.window_size.send_replace(parse_console_size(rows, columns));
    }
    let config = &running.exec.config;
    let framing = Framing {
        tty: is_set(&tty),
        stdout: is_set(&config.attach_stdout),
        stderr: is_set(&config.attach_stderr),
    };
    if is_set(&detach) {
        let stream = running.open(&call, false).await?;
        tokio::spawn(async move { running.finish(Ok(stream), None, &Output::discard(), framing).await });
        return empty(StatusCode::OK);
    }
    // The command starts after the upgrade, because docker-py loses output that arrives together with the headers.
    let stdin = is_set(&config.attach_stdin);
    hijack(call, framing, move |call, input, output| async move {
        let stream = running.open(&call, stdin).await;
        running.finish(stream, stdin.then_some(input), &output, framing).await;
    })
}

pub async fn resize(call: ApiCall) -> Result {
    call.sessions().exec(&call.id)?.window_size.send_replace(window_size(&call)?);
    empty(StatusCode::OK)
}

pub async fn inspect(call: ApiCall) -> Result {
    let exec = call.sessions().exec(&call.id)?;
    let (state, config) = (*exec.state.lock(), exec.config.clone());
    let mut command = config.cmd.into_iter().flatten();
    let exit_code = if let ExecState::Exited { code, .. } = state { Some(code) } else { None };
    let exec = docker::ExecInspectResponse {
        id: Some(call.id),
        container_id: Some(exec.container_id.clone()),
        running: Some(matches!(state, ExecState::Running | ExecState::Detached { .. })),
        detach_keys: config.detach_keys,
        open_stdin: config.attach_stdin,
        open_stdout: config.attach_stdout,
        open_stderr: config.attach_stderr,
        process_config: Some(docker::ProcessConfig {
            privileged: Some(is_set(&config.privileged)),
            user: config.user,
            tty: config.tty,
            entrypoint: command.next(),
            arguments: Some(command.collect()),
        }),
        ..Default::default()
    };
    json(ExecInspection { exec, exit_code })
}

/// The exec inspect response with an `ExitCode` key that is present even when null, as docker-py requires.
#[derive(serde::Serialize)]
struct ExecInspection {
    #[serde(flatten)]
    exec: docker::ExecInspectResponse,
    #[serde(rename = "ExitCode")]
    exit_code: Option<i32>,
}
