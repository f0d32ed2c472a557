//! Derives the events of `--progress json` from the project's objects before and after a command.

use std::collections::{BTreeMap, BTreeSet};

use swarm_client::{Container, ProjectState, Watch};
use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use crate::cli::{Command, ComposeCommand};
use crate::connection::client::Client;
use crate::deploy::events::{
    CREATE, RECREATE, REMOVE, RESTART, RUNNING, START, STOP, Step, container_id, print,
};
use crate::failure::Result;

pub struct Recorder {
    stack: String,
    is_up: bool,
    is_restart: bool,
    before: Objects,
}

struct Objects {
    containers: BTreeMap<String, Instance>,
    /// Networks and volumes.
    others: BTreeSet<String>,
}

struct Instance {
    is_up: bool,
    /// The service's ID and the revision.
    definition: (String, u64),
    /// The task and its restart count, if the container has started.
    run: Option<(String, u32)>,
}

impl Objects {
    async fn read(client: &Client, stack: &str) -> Result<Self> {
        let state = ProjectState::from_watch(stack, &Watch::stack(client, stack).await?);
        let describe = |it: &Container<'_>| {
            let definition =
                (it.service.id.clone(), it.task.map_or(it.service.revision, |task| task.revision));
            let run = it
                .task
                .filter(|_| it.is_up() || it.exit_code().is_some())
                .map(|task| (task.id.clone(), task.container_restarts().count));
            (container_id(it), Instance { is_up: it.is_up(), definition, run })
        };
        let is_own =
            |labels: &BTreeMap<String, String>| labels.get(Stack::LABEL).is_some_and(|it| it == stack);
        let networks = client.networks().list(v1::ListNetworksRequest {}).await?.into_inner().networks;
        let mut others = BTreeSet::from_iter(
            networks.iter().filter(|it| is_own(&it.labels)).map(|it| format!("Network {}", it.name)),
        );
        let is_named = |it: &&v1::Volume| {
            is_own(&it.labels)
                && !it.removed
                && it.labels.project_path().or(it.labels.anonymous_owner()).is_none()
        };
        others.extend(
            client.list_volumes().await?.iter().filter(is_named).map(|it| format!("Volume {}", it.name)),
        );
        Ok(Self { containers: state.containers().iter().map(describe).collect(), others })
    }
}

impl Recorder {
    /// Returns `None` if the command has no events. The command itself reports why a project cannot be read.
    pub async fn start(client: &Client, command: &Command) -> Option<Self> {
        use ComposeCommand::{Kill, Restart, Rm, Start, Stop};
        let project = match command {
            _ if !crate::stdio::has_json_progress() => return None,
            Command::Up(args) if !args.dry_run => &args.deploy.stack_args.project,
            Command::Down(args) => &args.project,
            Command::Compose(args)
                if matches!(args.command, Start { .. } | Stop(_) | Restart(_) | Kill { .. } | Rm(_)) =>
            {
                &args.project
            }
            _ => return None,
        };
        let stack = crate::deploy::resolve_name(client, None, project).await.ok()?;
        let is_restart = matches!(command, Command::Compose(it) if matches!(it.command, Restart(_)));
        Some(Self {
            before: Objects::read(client, &stack).await.ok()?,
            stack,
            is_up: matches!(command, Command::Up(_)),
            is_restart,
        })
    }

    pub async fn finish(self, client: &Client) {
        let (before, after) = match Objects::read(client, &self.stack).await {
            Ok(after) => (&self.before, after),
            Err(failure) => return eprintln!("warning: cannot list the changes: {}", failure.to_one_line()),
        };
        after.others.difference(&before.others).for_each(|id| print(id, &[CREATE], false));
        for id in BTreeSet::from_iter(before.containers.keys().chain(after.containers.keys())) {
            print(id, self.steps(before.containers.get(id), after.containers.get(id)), false);
        }
        before.others.difference(&after.others).for_each(|id| print(id, &[REMOVE], false));
    }

    fn steps(&self, before: Option<&Instance>, after: Option<&Instance>) -> &'static [Step] {
        let Some(new) = after else { return &[STOP, REMOVE] };
        let has_started = new.run.is_some() && before.is_none_or(|old| old.run != new.run);
        match (before, has_started) {
            (None, true) => &[CREATE, START],
            (None, false) => &[CREATE],
            (Some(old), true) if self.is_up && old.definition != new.definition => &[RECREATE, START],
            (Some(old), false) if self.is_up && old.definition != new.definition => &[RECREATE],
            (Some(_), true) if self.is_restart => &[RESTART],
            (Some(old), _) if old.is_up && !new.is_up => &[STOP],
            (Some(_), true) => &[START],
            (Some(_), false) if self.is_up && new.is_up => &[RUNNING],
            (Some(_), false) => &[],
        }
    }
}

pub fn print_dry_run(command: &ComposeCommand, container: &Container<'_>) {
    let steps: &[Step] = match command {
        ComposeCommand::Down(_) => &[STOP, REMOVE],
        ComposeCommand::Stop(_) if container.is_up() => &[STOP],
        ComposeCommand::Start { .. } if !container.is_up() => &[START],
        ComposeCommand::Restart(_) => &[RESTART],
        _ => &[],
    };
    print(&container_id(container), steps, true);
}
