//! `RUN`: runs a command like an untrusted task, and turns its file changes into a layer.
//!
//! The command has a task's privileges and system calls, has only outbound network access, and gets its secrets in
//! memory only. Tasks take priority over it when the node is short of CPU or memory.

mod mounts;

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use procfs::{Current, Meminfo};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use swarm_build::Run;
use swarm_errors::chain;
use swarm_model::ContainerSpec as TaskContainer;
use swarm_network::NodeNetwork;
use swarm_runtime::logs::{ReadOptions, Stream};
use swarm_runtime::{Container, ContainerSpec, EtcFiles, Exit, Network, Outcome, Resources, Runtime};
use tokio_util::sync::CancellationToken;

use super::step_cache::ScratchDir;
use super::{Build, BuildEvent, CommandExit, ERROR_TAIL_LINES, StepError, StepResults};
use crate::container::resolv_conf;
use mounts::{RunMounts, remove_mount_points};

const CONTAINER_ID_PREFIX: &str = "build-";
const HOSTNAME: &str = "build";
/// The time limit of one command. Compiling a large project takes hours on a small machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// A command may use all of the node's memory except 1/N of it.
const MEMORY_RESERVE_DIVISOR: u64 = 4;
/// A build gets half the CPU shares of a task without a reservation.
const CPU_SHARES: u64 = 512;
/// Makes the OOM killer choose builds before tasks.
const OOM_SCORE: i32 = 1_000;
/// The interval between checks for output and free disk space, short enough for output to appear live.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// An output line is truncated after about this many bytes.
const MAX_LINE_BYTES: usize = 16 << 10;
/// Shorter secrets are not masked, because they would match too much ordinary output.
const MIN_MASKED_BYTES: usize = 4;
/// The files that the runtime creates in a container's root file system if the image lacks them.
const ETC_FILES: [&str; 2] = ["/etc/hosts", "/etc/resolv.conf"];

pub(super) fn remove_stale_containers(runtime: &Runtime) {
    let found = runtime.adopt().unwrap_or_default();
    for container in found.iter().filter(|container| container.id.starts_with(CONTAINER_ID_PREFIX)) {
        if let Err(error) = runtime.remove(&container.id) {
            tracing::warn!(
                container.id,
                error = chain(&error),
                "cannot remove a container left by an earlier build"
            );
        }
    }
}

/// Removes a build container and its network when dropped, even if the container is still running.
pub(super) struct ContainerGuard<'a> {
    runtime: &'a Runtime,
    network: &'a NodeNetwork,
    pub id: String,
}

impl Drop for ContainerGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.runtime.remove(&self.id) {
            tracing::warn!(
                container.id = self.id,
                error = chain(&error),
                "cannot remove the build container"
            );
        }
        if let Err(error) = self.network.detach(&self.id) {
            tracing::warn!(
                container.id = self.id,
                error = chain(&error),
                "cannot remove the build container's network"
            );
        }
    }
}

impl Build {
    pub(super) fn new_container_guard(&self) -> ContainerGuard<'_> {
        let id = format!("{CONTAINER_ID_PREFIX}{}", self.store.new_name());
        ContainerGuard { runtime: &self.runtime, network: &self.network, id }
    }

    /// Runs a `RUN` step and returns the directory of the new layer.
    pub(super) fn run_command(
        &self,
        step: usize,
        run: &Run,
        layers: &[PathBuf],
        results: &StepResults,
        scratch: &ScratchDir,
    ) -> Result<PathBuf, StepError> {
        self.store.ensure_free_space()?;
        let step_directory = scratch.new_directory()?;
        let RunMounts { mounts, secret_data: confidential, caches, sockets } =
            self.prepare_mounts(run, results, scratch)?;
        let mut targets: Vec<String> = ETC_FILES.map(str::to_owned).to_vec();
        targets.extend(mounts.iter().map(|mount| mount.target().to_owned()));
        targets.extend(confidential.files.iter().map(|file| file.target.clone()));

        let cleanup = self.new_container_guard();
        let id = cleanup.id.clone();
        let netns = match run.without_network || self.request.without_network {
            true => swarm_network::loopback_only_netns().map_err(|error| chain(&error))?,
            false => self.network.attach_outbound(&id).map_err(|error| chain(&error))?,
        };
        let spec = ContainerSpec {
            layers: layers.to_vec(),
            env: run.env.clone(),
            cwd: run.directory.clone(),
            user: run.user.clone(),
            hostname: HOSTNAME.to_owned(),
            network: Network::Netns(netns),
            confidential,
            mounts,
            resources: Resources {
                memory_bytes: memory_limit(),
                cpu_shares: Some(CPU_SHARES),
                ..Resources::default()
            },
            oom_score_adj: OOM_SCORE,
            shm_bytes: self.request.shm_bytes,
            // Allows setuid, as Docker does. Many Dockerfiles use `sudo`, and a Dockerfile could use `USER root`
            // anyway.
            new_privileges: true,
            init: true,
            etc_files: EtcFiles {
                hosts: Some(self.hosts_file()),
                resolv_conf: Some(resolv_conf(&TaskContainer::default())),
                hostname: None,
            },
            ..ContainerSpec::new(&id, run.args.iter().cloned())
        };
        let container = self.runtime.start(spec).map_err(|error| match error {
            swarm_runtime::StartError::Failed { failure, .. } => failure.to_string(),
            error => chain(&error),
        })?;
        self.wait_for_command(step, run, &container)?;
        drop((caches, sockets));
        let files = step_directory.join("files");
        self.runtime.move_layer(&id, &files)?;
        drop(cleanup);
        remove_mount_points(&files, layers, &targets, scratch)?;
        Ok(files)
    }

    fn hosts_file(&self) -> String {
        let usual = format!("127.0.0.1\tlocalhost {HOSTNAME}\n::1\tlocalhost ip6-localhost ip6-loopback\n");
        let extra = self.request.extra_hosts.iter().map(|(name, address)| format!("{address}\t{name}\n"));
        std::iter::once(usual).chain(extra).collect()
    }

    /// Waits for the command to exit, and forwards its output.
    fn wait_for_command(&self, step: usize, run: &Run, container: &Container) -> Result<(), StepError> {
        let mut last_lines = VecDeque::new();
        // Forwarding output may block on the client, so a separate thread enforces the time and disk limits.
        let stopped = CancellationToken::new();
        let (forwarded, guarded) = std::thread::scope(|scope| {
            let guard = std::thread::Builder::new().name("build-guard".to_owned());
            let guard = guard.spawn_scoped(scope, || self.enforce_limits(container, &stopped))?;
            let stop = stopped.clone().drop_guard();
            let forwarded = self.forward_output(step, container, &mut last_lines, &stopped);
            drop(stop);
            io::Result::Ok((forwarded, guard.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
        })?;
        if let Err(failed) = guarded {
            return Err(StepError { output: last_lines, ..failed });
        }
        forwarded?;
        let mut exit = None;
        let reason = match container.exit_status().map_err(|error| chain(&error))? {
            Some(Outcome::Exited(Exit { code: 0, .. })) => return Ok(()),
            Some(Outcome::Exited(Exit { oom: true, .. })) => {
                "killed by the kernel: out of memory (exceeded the memory available to builds on \
                 this node)"
                    .to_owned()
            }
            Some(Outcome::Exited(Exit { code, .. })) => {
                exit = Some(Box::new(CommandExit { command: self.mask_secrets(run.args.join(" ")), code }));
                format!("failed with exit code {code}")
            }
            Some(Outcome::Lost) | None => "the build container was killed by another process".to_owned(),
        };
        Err(StepError { reason, output: last_lines, exit })
    }

    /// Stops a command that times out or is about to fill the disk.
    fn enforce_limits(&self, container: &Container, stopped: &CancellationToken) -> Result<(), StepError> {
        let stop = stopped.clone().drop_guard();
        let started = Instant::now();
        while !poll_exit(container)? && !stopped.is_cancelled() {
            if started.elapsed() > COMMAND_TIMEOUT {
                return Err(format!("timed out after {} hours", COMMAND_TIMEOUT.as_secs() / 3600).into());
            }
            if let Some(shortage) = self.store.disk_shortage()? {
                // Kill the command first, or it would keep writing while space is freed. It may have exited already.
                let _ = container.kill();
                self.store.ensure_free_space()?;
                return Err(shortage.into());
            }
        }
        // The command may have filled the disk between two checks.
        self.store.ensure_free_space()?;
        stop.disarm();
        Ok(())
    }

    /// Forwards output until the command has exited and all lines are sent, or until `stopped` is cancelled.
    fn forward_output(
        &self,
        step: usize,
        container: &Container,
        last_lines: &mut VecDeque<String>,
        stopped: &CancellationToken,
    ) -> Result<(), StepError> {
        let mut reader = self.runtime.log_reader(container.id(), ReadOptions::default());
        let mut forward = |line: String, is_stderr: bool| -> Result<(), StepError> {
            let line = self.mask_secrets(line);
            if last_lines.len() == ERROR_TAIL_LINES {
                last_lines.pop_front();
            }
            last_lines.push_back(line.clone());
            let sent = self
                .send_or_drop_event(BuildEvent::Output { step, line, is_stderr }, || stopped.is_cancelled());
            Ok(sent.map_err(|error| error.to_string())?)
        };
        // The unfinished line of each stream.
        let mut partial_lines = [String::new(), String::new()];
        let mut is_last = false;
        while !stopped.is_cancelled() {
            self.check_cancelled()?;
            let entries = reader.read_batch().map_err(|error| chain(&error))?;
            if entries.is_empty() {
                if is_last {
                    let mut unterminated =
                        partial_lines.into_iter().zip([false, true]).filter(|(line, _)| !line.is_empty());
                    return unterminated.try_for_each(|(line, is_stderr)| forward(line, is_stderr));
                }
                is_last = poll_exit(container)?;
            }
            for entry in entries {
                let line = &mut partial_lines[entry.stream as usize];
                if line.len() < MAX_LINE_BYTES {
                    line.push_str(&String::from_utf8_lossy(&entry.bytes));
                }
                if !entry.partial {
                    forward(std::mem::take(line), matches!(entry.stream, Stream::Stderr))?;
                }
            }
        }
        Ok(())
    }

    /// Replaces each line of each secret with `***`.
    fn mask_secrets(&self, line: String) -> String {
        let secrets = self.request.secrets.values().filter_map(|secret| std::str::from_utf8(secret).ok());
        let lines = secrets.flat_map(str::lines).map(str::trim).filter(|line| line.len() >= MIN_MASKED_BYTES);
        lines
            .fold(line, |line, secret| if line.contains(secret) { line.replace(secret, "***") } else { line })
    }
}

/// Whether the container has exited. Waits up to `POLL_INTERVAL` for the exit.
fn poll_exit(container: &Container) -> io::Result<bool> {
    let shim = container.shim_pidfd();
    Ok(poll(&mut [PollFd::new(&shim.as_fd(), PollFlags::IN)], Some(&POLL_INTERVAL))? > 0)
}

/// Returns the memory limit of a command, or `None` if the node's total memory is unknown.
fn memory_limit() -> Option<u64> {
    let total = Meminfo::current().ok()?.mem_total;
    Some(total - total / MEMORY_RESERVE_DIVISOR)
}
