//! `compose run`: a service with one task, derived from a service of the Compose files.

use std::collections::BTreeMap;
use std::process::ExitCode;

use swarm_client::ProjectState;
use swarm_client::container::{ONE_OFF_LABEL, SERVICE_LABEL, is_up};
use swarm_compose::{MAX_FILE_BYTES, text_file};
use swarm_model::{DockerContainer, Stack, SystemFields, empty_values};
use swarm_proto::v1;

use crate::cli::parse;
use crate::cli::{
    ComposeRunArgs, ImageArgs, ProjectArgs, ProjectFiles, RunTarget, StackSpecArgs, TransientServices,
    UpOptions, WaitArgs,
};
use crate::commands::run::{RunOptions, run_once};
use crate::commands::{exec, service};
use crate::connection::client::Client;
use crate::deploy::{prerequisites, project, run_mounts, seed_volumes};
use crate::failure::{Failure, Result};
use crate::services;

pub async fn run(client: &Client, project: ProjectArgs, args: &ComposeRunArgs) -> Result<ExitCode> {
    let (name, mode) =
        (args.words.first().ok_or_else(|| Failure::usage("a service name is required"))?, project.mode);
    let overrides = Overrides::read(&project, name, args)?;
    let project_files = match project.preview {
        Some(_) => Some(ProjectFiles::Upload),
        None => ProjectFiles::from_environment().map_err(Failure::usage)?,
    };
    if mode.keeps_orphans {
        super::up::handle_orphans(client, &project, args.remove_orphans, true).await?;
    }
    let run_mounts =
        run_mounts::resolve_mounts(client, name, &args.volume, project_files.unwrap_or_default()).await?;
    let volumes_before = seed_volumes::list_volumes(client).await?;
    let transient = match (args.detach, args.no_deps) {
        (true, _) => TransientServices::None,
        (false, true) => TransientServices::All,
        (false, false) => TransientServices::One(name.clone()),
    };
    let run_target = Some(RunTarget { service: name.clone(), with_dependencies: !args.no_deps });
    let no_deps = args.no_deps && mode.starts_containers;
    let stack_args = StackSpecArgs {
        project: ProjectArgs { run_mounts, ..project },
        up: UpOptions { no_deps, transient, run_target, ..UpOptions::default() },
        images: ImageArgs { build: args.build, pull: args.pull, ..ImageArgs::default() },
        secrets: args.secrets.clone(),
        project_files,
        ..StackSpecArgs::default()
    };
    // Print no deployment progress, so that the command's output is only the container's.
    let wait = WaitArgs { detach: false, quiet: true, timeout: args.timeout };
    let (template, deployed) =
        prerequisites::deploy_prerequisites(client, &stack_args, name, !args.no_deps, &wait).await?;
    if !args.no_deps {
        services::wake_dependencies(client, &template, &wait).await?;
    }
    let template_task = template.task.clone().unwrap_or_default();
    let stack = template.labels.get(Stack::LABEL).cloned().unwrap_or_default();
    let keeps_container = (args.detach || mode.keeps_one_offs) && !args.rm;
    let mut spec = one_off_service(template, name, overrides, args);
    if args.detach || mode.keeps_one_offs {
        add_project_labels(&mut spec, &stack, name);
    }
    if args.detach || keeps_container {
        // As a container of `docker run`, it outlives this command and the Docker API can remove it.
        spec.labels.set_docker_container(Some(if args.rm {
            DockerContainer::AutoRemove
        } else {
            DockerContainer::Keep
        }));
        spec.task.get_or_insert_default().restart.get_or_insert_default().in_place = true;
    }
    if args.detach {
        return start_detached(client, &stack, spec, args).await.map(|()| ExitCode::SUCCESS);
    }
    let (interactive, detach_keys) = (args.interactive, args.detach_keys.clone());
    let session = RunOptions { interactive, detach_keys, timeout: args.timeout, keeps_container, mode };
    let outcome = run_once(client, spec, &session).await;
    if !keeps_container {
        run_mounts::finish(client, &run_mounts::path_volumes(&template_task, &args.volume), &volumes_before)
            .await;
    }
    seed_volumes::stored_copy::save(client, &deployed).await;
    outcome
}

/// The values of flags that can be invalid. They are read before anything is deployed.
struct Overrides {
    /// `KEY=VALUE`. Later entries take precedence.
    env: Vec<String>,
    ports: Vec<v1::PortSpec>,
}

impl Overrides {
    fn read(project: &ProjectArgs, service: &str, args: &ComposeRunArgs) -> Result<Self> {
        let mut stated = Vec::new();
        for variable in &args.env {
            if variable.contains('=') {
                stated.push(variable.clone());
            } else if let Some(value) =
                project::open_selected(project, &[service.to_owned()])?.variables.get(variable)
            {
                stated.push(format!("{variable}={value}"));
            }
        }
        let lookup = |name: &str| {
            stated.iter().rev().find_map(|it| it.strip_prefix(name)?.strip_prefix('=')).map(str::to_owned)
        };
        let mut env = Vec::new();
        // The first file takes precedence.
        for path in args.env_from_file.iter().rev() {
            let text = std::fs::File::open(path).and_then(|file| text_file::read(file, MAX_FILE_BYTES));
            let text = text.map_err(|error| Failure::unreadable(path, error))?;
            let variables =
                swarm_compose::parse_env_file(path, &text, &lookup).map_err(project::to_failure)?;
            env.extend(variables.into_iter().map(|(name, value)| format!("{name}={value}")));
        }
        let mut ports = Vec::new();
        args.publish
            .iter()
            .try_for_each(|text| parse::add_ports(&mut ports, text))
            .map_err(Failure::usage)?;
        Ok(Self { env: [env, stated].concat(), ports })
    }
}

fn one_off_service(
    template: v1::ServiceSpec,
    name: &str,
    overrides: Overrides,
    args: &ComposeRunArgs,
) -> v1::ServiceSpec {
    // A scoped deployer can create only names that start with `STACK_`.
    let prefix = template.name.strip_suffix(name).unwrap_or_default();
    let generated =
        || format!("{prefix}{}", service::generated_name(&format!("{}-run", name.replace('_', "-"))));
    v1::ServiceSpec {
        name: args.name.clone().unwrap_or_else(generated),
        mode: Some(crate::cli::flags::Mode::Replicated.to_proto()),
        labels: preview_labels(&template.labels),
        ports: if args.service_ports { template.ports } else { overrides.ports },
        task: Some(one_off_task(template.task.unwrap_or_default(), overrides.env, args)),
        ..Default::default()
    }
}

/// Adds Compose's labels, by which the project's commands find the container.
fn add_project_labels(spec: &mut v1::ServiceSpec, stack: &str, service: &str) {
    let labels = [(Stack::COMPOSE_PROJECT_LABEL, stack), (SERVICE_LABEL, service), (ONE_OFF_LABEL, "True")];
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    container.labels.extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
}

/// Prints the container's ID once it has started. A container that cannot start is removed.
async fn start_detached(
    client: &Client,
    stack: &str,
    spec: v1::ServiceSpec,
    args: &ComposeRunArgs,
) -> Result<()> {
    let service = services::create(client, spec).await?;
    let check = |state: &ProjectState| match state
        .tasks_of(&service)
        .find(|task| is_up(task) || task.has_ended())
    {
        Some(task) if task.has_ended() && task.status.as_ref().is_some_and(|it| it.exit_code.is_none()) => {
            Err(Failure::failed("the container did not run").cause(crate::progress::task_reason(task)))
        }
        started => Ok(started.is_none().then(|| "the container to start".to_owned())),
    };
    let started = crate::containers::wait_until(client, stack, args.timeout, check).await;
    if started.is_err() {
        client.services().remove(v1::RemoveServiceRequest { service_id: service.id.clone() }).await?;
    }
    started.map(|_| println!("{}", service.id))
}

/// Makes the one-off service of a preview expire with it, also if `swarmctl` is killed. With the stack's label, `up`
/// would treat the service as an orphan.
fn preview_labels(template: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    if let (Some(preview), Some(stack)) = (template.preview(), template.get(Stack::LABEL)) {
        labels.set_preview(Some(preview));
        labels.set_scope_owner(Some(stack));
    }
    labels
}

fn one_off_task(mut task: v1::TaskSpec, env: Vec<String>, args: &ComposeRunArgs) -> v1::TaskSpec {
    let command = &args.words[1..];
    task.restart.get_or_insert_default().set_condition(v1::restart_policy::Condition::None);
    let container = task.container.get_or_insert_default();
    container.tty = !args.no_tty && exec::is_on_terminal();
    container.open_stdin = args.interactive;
    // The service's health check may not suit another command, so it must neither kill the container nor delay attaching.
    container.keep_unhealthy = true;
    if !args.detach {
        let off = v1::health_check::Test::Off(v1::health_check::Off {});
        container.health = Some(v1::HealthCheck { test: Some(off), ..Default::default() });
    }
    // Drop the service's aliases and fixed addresses, so that the one-off container receives none of its traffic.
    container.networks.iter_mut().filter(|_| !args.use_aliases).for_each(|network| network.aliases.clear());
    container.chosen_addresses.clear();
    if let Some(entrypoint) = &args.entrypoint {
        // As in Compose, an empty entrypoint without a command leaves the image's command to run.
        container.entrypoint = match (entrypoint.is_empty(), command.is_empty()) {
            (true, true) => empty_values::without_entrypoint(),
            (true, false) => vec![String::new()],
            (false, _) => entrypoint.to_vec(),
        };
    }
    if args.entrypoint.is_some() || !command.is_empty() {
        container.args = command.to_vec();
    }
    if let Some(user) = &args.user {
        container.user.clone_from(user);
    }
    if let Some(workdir) = &args.workdir {
        container.workdir.clone_from(workdir);
    }
    container.labels.extend(args.label.iter().cloned());
    container.cap_drop.retain(|it| !args.cap_add.iter().any(|added| is_same_capability(it, added)));
    container.cap_add.extend(args.cap_add.iter().cloned());
    container.cap_add.retain(|it| !args.cap_drop.iter().any(|dropped| is_same_capability(it, dropped)));
    container.cap_drop.extend(args.cap_drop.iter().cloned());
    for variable in env {
        container.env.retain(|other| other.split('=').next() != variable.split('=').next());
        container.env.push(variable);
    }
    task
}

fn is_same_capability(one: &str, other: &str) -> bool {
    let bare = |name: &str| name.to_uppercase().trim_start_matches("CAP_").to_owned();
    bare(one) == bare(other)
}
