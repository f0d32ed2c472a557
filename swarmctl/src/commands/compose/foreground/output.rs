//! The logs that an `up` in the foreground shows.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_client::ProjectState;
use swarm_client::container::is_one_off;
use swarm_proto::v1;

use super::POLL_INTERVAL;
use super::exits::ForegroundRun;
use crate::cli::compose_mode::ComposeMode;
use crate::cli::{DeployArgs, ForegroundArgs, LogDisplayArgs};
use crate::commands::compose::logs::is_detached;
use crate::commands::logs::{self, LogFollower};
use crate::connection::client::Client;
use crate::deploy::project;
use crate::display::output::rfc3339;
use crate::failure::Result;

/// How long the last lines may take while other containers keep running.
const LAST_LINES_TIME: Duration = Duration::from_millis(500);
/// How often to poll for the exit code after a task's log has ended.
const MAX_EXIT_CODE_POLLS: u32 = 20;

/// Shows the logs of the attached services.
pub struct Output<'a> {
    pub client: &'a Client,
    pub stack: &'a str,
    /// The short names of the services whose logs are shown.
    attached: BTreeSet<String>,
    /// `since` is the start of the command. It applies to the tasks that were already running.
    lines: LogDisplayArgs,
    pub mode: ComposeMode,
    pub follower: LogFollower<'a>,
}

impl<'a> Output<'a> {
    pub fn new(
        client: &'a Client,
        args: &DeployArgs,
        options: &ForegroundArgs,
        stack: &'a str,
        names: &[String],
        since: u64,
    ) -> Result<Self> {
        let mode = args.stack_args.project.mode;
        let mut files = project::open_selected(&args.stack_args.project, names)?;
        if args.stack_args.up.no_deps {
            files.skip_dependencies(names);
        }
        let is_shown = |name: &String| match &options.attach[..] {
            [] if !mode.prints_containers => true,
            [] => {
                !is_detached(&files, name)
                    && (names.is_empty() || names.contains(name) || options.attach_dependencies)
            }
            attached => attached.contains(name),
        };
        let selected = files.entries("services").map(|(name, _)| name);
        let attached =
            selected.filter(|it| is_shown(it) && !options.no_attach.contains(it)).cloned().collect();
        let lines = LogDisplayArgs {
            tail: "all".to_owned(),
            since: Some(rfc3339(since)),
            raw: options.no_log_prefix,
            timestamps: options.timestamps,
            ..LogDisplayArgs::default()
        };
        let follower =
            if mode.prints_containers { LogFollower::separate(client) } else { LogFollower::merged(client) };
        Ok(Self { client, stack, attached, lines, mode, follower })
    }

    fn is_attached(&self, service: &str) -> bool {
        self.attached.contains(service)
            || self.attached.contains(swarm_compose::cluster::pre_start_owner(service))
    }

    pub fn follow_new_tasks(&mut self, run: &ForegroundRun, state: &ProjectState) {
        let mut containers = state.containers();
        containers.retain(|it| !is_one_off(it.service) && self.is_attached(it.service_name()));
        if self.mode.prints_containers {
            self.lines.prefixes = logs::container_prefixes(state, &containers);
        }
        for container in &containers {
            let is_shown = |task: &&v1::Task| match self.mode.prints_containers {
                true => self.lines.prefixes.contains_key(&task.id),
                false => task.has_container() || task.has_ended(),
            };
            for task in
                state.tasks_of(container.service).filter(|it| it.slot == container.slot).filter(is_shown)
            {
                if run.exited_earlier(task) {
                    continue;
                }
                let since = self.lines.since.clone().filter(|_| run.earlier_tasks.contains_key(&task.id));
                let name = self.mode.prints_containers.then(|| container.short_name());
                let report = report_exit(self.client, task.id.clone(), name);
                self.follower.follow(&task.id, &LogDisplayArgs { since, ..self.lines.clone() }, report);
            }
        }
    }

    /// Prints the last lines, and returns the stack's tasks.
    pub async fn finish(mut self, run: &ForegroundRun) -> Vec<v1::Task> {
        let state = self
            .follower
            .print_during(crate::containers::fetch(self.client, self.stack))
            .await
            .unwrap_or_default();
        self.follow_new_tasks(run, &state);
        let has_ended = |service: &v1::Service| {
            !self.is_attached(state.short_name(service))
                || state.tasks_of(service).all(|task| !task.has_container())
        };
        if state.services.iter().all(has_ended) {
            self.follower.drain().await;
        } else {
            self.follower.print_during(tokio::time::sleep(LAST_LINES_TIME)).await;
        }
        state.services.iter().flat_map(|service| state.tasks_of(service)).cloned().collect()
    }
}

/// Prints Compose's line about the exit of a container with this `name`, once the managers know the exit code.
async fn report_exit(client: &Client, task: String, name: Option<String>) {
    let Some(name) = name else { return };
    for _ in 0..MAX_EXIT_CODE_POLLS {
        let Ok(found) = client.tasks().get(v1::GetTaskRequest { task: task.clone() }).await else { return };
        if let Some(code) = found.into_inner().status.and_then(|status| status.exit_code) {
            return print!("{name} exited with code {code}\n");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
