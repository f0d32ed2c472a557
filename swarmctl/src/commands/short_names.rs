//! In a project directory, `web` and `web.2` stand for `shop_web` and `shop_web.2`, unless a service is named `web`.
//!
//! Commands that delete services or data require the full name. So do the dashboard's commands: the button of a
//! removed `web` must not change `shop_web`.

#[cfg(test)]
mod tests;

use swarm_model::Stack;
use swarm_proto::v1;

use super::cp;
use crate::cli::{
    Command, ContainerCommand, ImageCommand, NodeCommand, ProjectArgs, RouteCommand, RouteGroup,
    ServiceCommand, StackCommand, TaskCommand, VolumeCommand,
};
use crate::connection::client::Client;
use crate::deploy;
use crate::failure::Result;

/// An argument with a service name, which `.SLOT`, `.SLOT.TASK_ID`, `:PATH` or `=OPTIONS` may follow.
struct NameArgument<'a> {
    text: &'a mut String,
    /// The offset of the name in `text`.
    start: usize,
}

impl NameArgument<'_> {
    fn name(&self) -> &str {
        &self.text[self.start..]
    }
}

/// Replaces the short names in the arguments of `command`.
pub async fn expand(client: &Client, command: &mut Command) {
    if swarm_ui::is_dashboard_command() {
        return;
    }
    if let Command::Explain(args) = command
        && let [name] = &mut args.object[..]
    {
        return expand_object_name(client, name).await;
    }
    if let Command::Capacity(args) = command
        && let Some(name) = &mut args.name
    {
        return expand_object_name(client, name).await;
    }
    let updated = match &*command {
        Command::Service(command) => match &**command {
            ServiceCommand::Update { service, .. } => Some(service.clone()),
            _ => None,
        },
        _ => None,
    };
    expand_arguments(client, name_arguments(command), updated.as_deref()).await;
    if let Command::Events(args) = command {
        add_removed_services(client, &mut args.filter).await;
    }
}

/// Adds the project's name for each filtered service that does not exist, because its events outlive `down`.
async fn add_removed_services(client: &Client, filters: &mut Vec<(String, String)>) {
    for (key, service) in filters.clone().into_iter().filter(|(key, _)| key == "service") {
        if client.services().get(v1::GetServiceRequest { service: service.clone() }).await.is_err()
            && let Ok(project) = deploy::resolve_name(client, None, &ProjectArgs::default()).await
        {
            filters.push((key, format!("{project}_{service}")));
        }
    }
}

/// Expands short names in place.
pub async fn expand_names(client: &Client, names: Vec<&mut String>) {
    if !swarm_ui::is_dashboard_command() {
        expand_arguments(client, whole(names), None).await;
    }
}

/// Expands a name unless it is the full name of a node or a stack.
async fn expand_object_name(client: &Client, name: &mut String) {
    let mut full = name.clone();
    expand_names(client, vec![&mut full]).await;
    if full == *name {
        return;
    }
    let request = v1::ExplainRequest { object: name.clone(), ..Default::default() };
    let subject = client.overview().explain(request).await.ok().and_then(|it| it.into_inner().subject);
    if subject.is_none_or(|subject| subject.name != *name) {
        *name = full;
    }
}

/// Expands the names of the project's deployed services, unless `updated` names a service outside the project.
async fn expand_arguments(client: &Client, arguments: Vec<NameArgument<'_>>, updated: Option<&str>) {
    let mut unknown = Vec::new();
    'arguments: for argument in arguments {
        let services: Vec<String> = candidate_services(argument.name()).map(str::to_owned).collect();
        for service in services {
            let found = client.services().get(v1::GetServiceRequest { service: service.clone() }).await;
            match found.map(|found| found.into_inner().spec.unwrap_or_default()) {
                Ok(spec) if spec.name == service => continue 'arguments,
                // Leave the names unchanged if no manager responds. The command that follows retries or reports the
                // error.
                Err(status) if swarm_client::is_transient(&status) => return,
                _ => {}
            }
        }
        unknown.push(argument);
    }
    if unknown.is_empty() {
        return;
    }
    let Ok(all) = client.services().list(v1::ListServicesRequest {}).await else { return };
    let specs: Vec<_> = all.into_inner().services.into_iter().filter_map(|service| service.spec).collect();
    let stacks_with = |name: &str| -> Vec<&String> {
        let stack_of = |spec| candidate_services(name).find_map(|short| stack_for_short_name(spec, short));
        specs.iter().filter_map(stack_of).collect()
    };
    // Read the Compose files only if they can matter, because reading them can print warnings.
    if unknown.iter().all(|argument| stacks_with(argument.name()).is_empty()) {
        return;
    }
    let Ok(project) = deploy::resolve_name(client, None, &ProjectArgs::default()).await else {
        return;
    };
    let is_in_project = |name: &str| match specs.iter().find(|spec| spec.name == name) {
        Some(spec) => spec.labels.get(Stack::LABEL) == Some(&project),
        None => stacks_with(name).contains(&&project),
    };
    if !updated.is_none_or(is_in_project) {
        return;
    }
    for argument in unknown.into_iter().filter(|it| stacks_with(it.name()).contains(&&project)) {
        argument.text.insert_str(argument.start, &format!("{project}_"));
    }
}

/// Returns the prefixes of `name` that may be a service name.
///
/// A prefix counts only if a slot number follows it: `app.test` is not a task of `app`.
fn candidate_services(name: &str) -> impl Iterator<Item = &str> {
    let name = name.split([':', '=']).next().unwrap_or(name);
    swarm_model::service_prefixes(name).filter(move |service| {
        name[service.len()..].split('.').nth(1).is_none_or(|slot| slot.parse::<u32>().is_ok())
    })
}

/// The service's stack, if the service is named `short` in that stack.
fn stack_for_short_name<'a>(spec: &'a v1::ServiceSpec, short: &str) -> Option<&'a String> {
    spec.labels.get(Stack::LABEL).filter(|stack| spec.name == format!("{stack}_{short}"))
}

/// Returns the arguments that accept short names. The tests check that every other name of a service is left out on
/// purpose.
fn name_arguments(command: &mut Command) -> Vec<NameArgument<'_>> {
    match command {
        Command::Exec(args) => whole([&mut args.task]),
        Command::Attach(args) => whole([&mut args.task]),
        Command::PortForward(args) => whole([&mut args.task]),
        Command::Cp(args) => {
            let paths = [&mut args.source, &mut args.target].into_iter();
            whole(paths.filter(|path| cp::split_task_path(path).is_some()))
        }
        Command::Stats(args) => whole(&mut args.targets),
        Command::Top(args) => whole(&mut args.task),
        Command::Restart(args) => whole(&mut args.services),
        Command::Stop(args) => whole(&mut args.target.services),
        Command::Start(args) => whole(&mut args.services),
        Command::Kill(args) => whole(&mut args.target.services),
        Command::Task(TaskCommand::Inspect { tasks, .. }) => whole(tasks),
        Command::Explain(args) => match &mut args.object[..] {
            [kind, name] if kind == "service" || kind == "task" => whole([name]),
            _ => Vec::new(),
        },
        Command::Image(ImageCommand::Build(args)) => whole(&mut args.deploy),
        Command::Volume(VolumeCommand::Backup(args)) => whole(&mut args.service),
        Command::Run(args) => at_offsets(args.flags.options.service_references()).collect(),
        Command::Events(args) => service_filters(&mut args.filter),
        Command::Container(ContainerCommand::Ls(args)) => service_filters(&mut args.list.filter),
        Command::Task(TaskCommand::Ls(list))
        | Command::Node(NodeCommand::Ps { list, .. })
        | Command::Route(RouteGroup::Cluster(RouteCommand::Ls(list))) => service_filters(&mut list.filter),
        Command::Stack(command) => match &mut **command {
            StackCommand::Ps { list, .. } => service_filters(&mut list.filter),
            _ => Vec::new(),
        },
        Command::Service(command) => service_arguments(command),
        _ => Vec::new(),
    }
}

fn service_arguments(command: &mut ServiceCommand) -> Vec<NameArgument<'_>> {
    match command {
        ServiceCommand::Create { flags, .. } => at_offsets(flags.options.service_references()).collect(),
        ServiceCommand::Ps { services, list, .. } => {
            whole(services).into_iter().chain(service_filters(&mut list.filter)).collect()
        }
        ServiceCommand::Inspect { services, .. } | ServiceCommand::Wake { services, .. } => whole(services),
        ServiceCommand::Update { service, flags, .. } => {
            whole([service]).into_iter().chain(at_offsets(flags.options.service_references())).collect()
        }
        ServiceCommand::Rollback { service, .. } | ServiceCommand::Promote { service, .. } => {
            whole([service])
        }
        ServiceCommand::Scale { targets, .. } => whole(targets.iter_mut().map(|(name, _)| name)),
        ServiceCommand::Logs(args) => whole([&mut args.target]),
        ServiceCommand::Ls(_) | ServiceCommand::Relocate { .. } | ServiceCommand::Rm { .. } => Vec::new(),
    }
}

fn whole<'a>(names: impl IntoIterator<Item = &'a mut String>) -> Vec<NameArgument<'a>> {
    names.into_iter().map(|text| NameArgument { text, start: 0 }).collect()
}

fn at_offsets(names: Vec<(&mut String, usize)>) -> impl Iterator<Item = NameArgument<'_>> {
    names.into_iter().map(|(text, start)| NameArgument { text, start })
}

fn service_filters(filters: &mut [(String, String)]) -> Vec<NameArgument<'_>> {
    whole(filters.iter_mut().filter(|(key, _)| key == "service").map(|(_, value)| value))
}

/// Replaces the service of `exec --preview` by its full name.
pub async fn qualify_names(client: &Client, command: &mut Command) -> Result<()> {
    if let Command::Exec(args) = command
        && let Some(preview) = args.preview.take()
    {
        let project = ProjectArgs { preview: Some(preview), ..ProjectArgs::default() };
        args.task = format!("{}_{}", deploy::resolve_name(client, None, &project).await?, args.task);
    }
    Ok(())
}
