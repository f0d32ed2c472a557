//! `compose run`: a temporary service with one task, derived from a service of the Compose files.

use std::collections::BTreeMap;
use std::process::ExitCode;

use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use crate::cli::{
    ComposeRunArgs, ImageArgs, PreviewArgs, ProjectArgs, ProjectFiles, Pull, StackSpecArgs, UpOptions,
    WaitArgs,
};
use crate::client::Client;
use crate::commands::run::{RunOptions, run_once};
use crate::commands::{exec, service};
use crate::deploy::{prerequisites, run_mounts, seed_volumes};
use crate::failure::{Failure, Result};
use crate::{parse, services};

pub async fn run(client: &Client, project: ProjectArgs, args: &ComposeRunArgs) -> Result<ExitCode> {
    let (name, command) =
        args.words.split_first().ok_or_else(|| Failure::usage("a service name is required"))?;
    let project_files = match project.preview {
        Some(_) => Some(ProjectFiles::Upload),
        None => ProjectFiles::from_environment().map_err(Failure::usage)?,
    };
    let run_mounts =
        run_mounts::resolve_mounts(client, name, &args.volume, project_files.unwrap_or_default()).await?;
    let volumes_before = seed_volumes::list_volumes(client).await?;
    let stack_args = StackSpecArgs {
        project: ProjectArgs { run_mounts, ..project },
        preview: PreviewArgs::default(),
        up: UpOptions::default(),
        images: ImageArgs { no_build: false, build: false, pull: Pull::Missing },
        secrets: args.secrets.clone(),
        scale: Vec::new(),
        remove_orphans: false,
        force_recreate: false,
        unmount_volume: Vec::new(),
        project_files,
        merge_local_files: false,
    };
    // Print no deployment progress, so that the command's output is only the container's.
    let wait = WaitArgs { detach: false, quiet: true, timeout: args.timeout };
    let template =
        prerequisites::deploy_prerequisites(client, &stack_args, name, !args.no_deps, &wait).await?;
    if !args.no_deps {
        services::wake_dependencies(client, &template, &wait).await?;
    }
    let template_task = template.task.unwrap_or_default();
    // A scoped deployer can create only names that start with `STACK_`.
    let prefix = template.name.strip_suffix(name.as_str()).unwrap_or_default();
    let spec = v1::ServiceSpec {
        name: format!("{prefix}{}", service::generated_name(&format!("{}-run", name.replace('_', "-")))),
        mode: Some(v1::ServiceMode {
            mode: Some(v1::service_mode::Mode::Replicated(v1::service_mode::Replicated { replicas: 1 })),
        }),
        labels: preview_labels(&template.labels),
        ports: if args.service_ports { template.ports } else { Vec::new() },
        task: Some(one_off_task(template_task.clone(), command, args)),
        ..Default::default()
    };
    let session =
        RunOptions { interactive: true, detach_keys: args.detach_keys.clone(), timeout: args.timeout };
    let outcome = run_once(client, spec, &session).await;
    run_mounts::finish(client, &run_mounts::path_volumes(&template_task, &args.volume), &volumes_before)
        .await;
    outcome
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

fn one_off_task(mut task: v1::TaskSpec, command: &[String], args: &ComposeRunArgs) -> v1::TaskSpec {
    task.restart.get_or_insert_default().set_condition(v1::restart_policy::Condition::None);
    let container = task.container.get_or_insert_default();
    container.tty = !args.no_tty && exec::is_on_terminal();
    // The service's health check does not apply to another command, and would have the container killed.
    let off = v1::health_check::Test::Off(v1::health_check::Off {});
    container.health = Some(v1::HealthCheck { test: Some(off), ..Default::default() });
    // Drop the service's aliases and fixed addresses, so that the one-off container receives none of its traffic.
    container.networks.iter_mut().for_each(|network| network.aliases.clear());
    container.chosen_addresses.clear();
    if let Some(entrypoint) = &args.entrypoint {
        container.entrypoint = parse::entrypoint(entrypoint);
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
    for variable in args.env.iter().flatten() {
        container.env.retain(|other| other.split('=').next() != variable.split('=').next());
        container.env.push(variable.clone());
    }
    task
}
