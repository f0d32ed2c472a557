//! `compose ps|logs|exec|build|restart|stop|start|kill|run`: applies the ordinary commands to the services of a project.

use std::collections::BTreeSet;
use std::process::ExitCode;

use swarm_proto::v1;

use super::super::{exec, logs, restart, stop_and_start, task};
use super::images::{self, Purpose};
use super::{local_files, name_or_here, one_off, project};
use crate::cli::{ComposeArgs, ComposeBuildArgs, ComposeCommand, ExecArgs, KillArgs, ProjectArgs, PsArgs};
use crate::client::Client;
use crate::failure::{Failure, Result};

pub async fn run(client: &Client, ComposeArgs { project, command }: ComposeArgs) -> Result<ExitCode> {
    match command {
        ComposeCommand::Ps { services, names_only, ps } => {
            list(client, &Deployed::find(client, &project, &services).await?, names_only, &ps).await?;
        }
        ComposeCommand::Logs { services, lines, .. } => {
            let services = Deployed::find(client, &project, &services).await?.services;
            let request =
                |it: v1::Service| v1::SubscribeLogsRequest { service_id: it.id, ..Default::default() };
            logs::show(client, services.into_iter().map(request).collect(), &lines).await?;
        }
        ComposeCommand::Exec { index, exec } => return exec_in(client, &project, index, exec).await,
        ComposeCommand::Build(args) => build(client, &project, &args).await?,
        ComposeCommand::Restart { services, wait } => {
            let deployed = Deployed::find(client, &project, &services).await?;
            let specs = deployed.services.into_iter().filter_map(|service| service.spec);
            let specs = specs.filter(|spec| spec.schedule.is_none() || spec.stopped || !services.is_empty());
            restart::restart(client, &specs.map(|spec| spec.name).collect::<Vec<_>>(), &wait).await?;
        }
        ComposeCommand::Stop(args) => {
            stop_and_start::stop(client, &full_names(client, &project, &args.services).await?, &args.wait)
                .await?;
        }
        ComposeCommand::Start(args) => {
            stop_and_start::start(client, &full_names(client, &project, &args.services).await?, &args.wait)
                .await?;
        }
        ComposeCommand::Kill(KillArgs { signal, target }) => {
            let names = full_names(client, &project, &target.services).await?;
            stop_and_start::kill(client, &names, &signal, &target.wait).await?;
        }
        ComposeCommand::Run(args) => return one_off::run(client, project, &args).await,
        ComposeCommand::Up(_) | ComposeCommand::Down(_) | ComposeCommand::Config(_) => {
            unreachable!("Command::canonical replaces aliases")
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The services of a project that exist in the cluster.
struct Deployed {
    /// The project name and `_`.
    prefix: String,
    services: Vec<v1::Service>,
}

impl Deployed {
    /// `names` are short names; none selects all services. A project that is not deployed has no services.
    async fn find(client: &Client, project: &ProjectArgs, names: &[String]) -> Result<Self> {
        let stack = name_or_here(client, project.project_name.clone(), project).await?;
        let prefix = format!("{stack}_");
        let mut services = client.services().list(v1::ListServicesRequest {}).await?.into_inner().services;
        services.retain(|service| {
            service
                .spec
                .as_ref()
                .is_some_and(|spec| spec.labels.get(swarm_model::Stack::LABEL) == Some(&stack))
        });
        let is_named = |service: &v1::Service, name: &String| {
            service.spec.as_ref().is_some_and(|spec| spec.name.strip_prefix(&prefix) == Some(name))
        };
        if let Some(name) = names.iter().find(|name| !services.iter().any(|service| is_named(service, name)))
        {
            return Err(Failure::failed(format!("service {name:?} not found in stack {stack}"))
                .next("swarmctl compose ps --all --services lists the deployed services"));
        }
        services.retain(|service| names.is_empty() || names.iter().any(|name| is_named(service, name)));
        Ok(Self { prefix, services })
    }

    async fn tasks(&self, client: &Client) -> Result<Vec<v1::Task>> {
        let mut tasks = Vec::new();
        for service in &self.services {
            let request = v1::ListTasksRequest { service_id: service.id.clone(), ..Default::default() };
            tasks.extend(client.tasks().list(request).await?.into_inner().tasks);
        }
        Ok(tasks)
    }
}

/// The cluster's names of the selected services, of which there must be at least one.
async fn full_names(client: &Client, project: &ProjectArgs, names: &[String]) -> Result<Vec<String>> {
    let Deployed { prefix, services } = Deployed::find(client, project, names).await?;
    if services.is_empty() {
        let stack = prefix.strip_suffix('_').unwrap_or(&prefix);
        return Err(Failure::failed(format!("stack {stack} has no services")).next("swarmctl up"));
    }
    Ok(services.into_iter().filter_map(|service| Some(service.spec?.name)).collect())
}

async fn list(client: &Client, deployed: &Deployed, names_only: bool, args: &PsArgs) -> Result<()> {
    let tasks = deployed.tasks(client).await?;
    if !names_only {
        return task::ps(client, tasks, args).await;
    }
    let shown = tasks.iter().filter(|task| args.all || task::has_container(task));
    let names: BTreeSet<_> = shown.map(|task| task.service_name.as_str()).collect();
    for name in names {
        println!("{}", name.strip_prefix(&deployed.prefix).unwrap_or(name));
    }
    Ok(())
}

async fn exec_in(
    client: &Client,
    project: &ProjectArgs,
    index: Option<u32>,
    args: ExecArgs,
) -> Result<ExitCode> {
    let tasks =
        Deployed::find(client, project, std::slice::from_ref(&args.task)).await?.tasks(client).await?;
    let running =
        tasks.into_iter().filter(|it| task::has_container(it) && index.is_none_or(|slot| slot == it.slot));
    let Some(task) = running.min_by_key(|task| (task.desired() != v1::DesiredState::Running, task.slot))
    else {
        let slot = index.map(|slot| format!(" for replica {slot}")).unwrap_or_default();
        return Err(Failure::failed(format!("service {} has no running task{slot}", args.task))
            .next("swarmctl compose ps --all"));
    };
    let tty = !args.no_tty && exec::is_on_terminal();
    exec::exec(client, ExecArgs { task: task.id, interactive: true, tty, ..args }).await
}

async fn build(client: &Client, project: &ProjectArgs, args: &ComposeBuildArgs) -> Result<()> {
    let project = super::open_selected(project, &args.services)?;
    let mut stack = local_files::stack(&project, &super::seed_volumes::volumes(client).await?)
        .map_err(project::failure)?;
    stack.services.retain(|name, _| args.services.is_empty() || args.services.contains(name));
    if stack.services.values().all(|member| member.build.is_none()) {
        eprintln!("warning: no service to build");
        return Ok(());
    }
    for build in stack.services.values_mut().filter_map(|member| member.build.as_mut()) {
        build.no_cache |= args.no_cache;
        let arguments = args.build_arg.iter().flatten().filter_map(|argument| argument.split_once('='));
        build.arguments.extend(arguments.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    images::build(client, &mut stack, Purpose::Deployment, args.quiet).await
}
