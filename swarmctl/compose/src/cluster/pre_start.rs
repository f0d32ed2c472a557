//! Translates `pre_start`. Each step becomes a job with the service's settings, and the service waits until the last
//! job has completed. The steps thus run once per service, and again when their settings change.

use std::collections::BTreeMap;

use swarm_model::{
    ContainerSpec, Dependency, DependencyCondition, ImageRef, Placement, Resources, RestartCondition,
    RestartPolicy, ServiceMode, ServiceSpec, TaskSpec,
};

use super::StackService;
use super::draft::{read_strings, text};
use super::service::environment;
use crate::yaml_node::Node;

/// Returns the step jobs with their names, in order, and makes `member` depend on the last one.
pub fn create_jobs(name: &str, node: &Node, member: &mut StackService) -> Vec<(String, StackService)> {
    let mut steps: Vec<(String, StackService)> = Vec::new();
    for (number, node) in (1..).zip(node.get("pre_start").map_or(&[][..], Node::list)) {
        let mut step = pre_start_job(name, node, member);
        step.spec.name = format!("{}-pre-start-{number}", member.spec.name);
        if let Some((_, previous)) = steps.last() {
            step.spec.depends_on = completion_dependency(previous);
        }
        steps.push((format!("{name}-pre-start-{number}"), step));
    }
    if let Some((_, last)) = steps.last() {
        member.spec.depends_on.extend(completion_dependency(last));
    }
    steps
}

fn completion_dependency(step: &StackService) -> BTreeMap<String, Dependency> {
    let dependency = Dependency { condition: DependencyCondition::Completed, restart: false, required: true };
    [(step.spec.name.clone(), dependency)].into()
}

fn pre_start_job(name: &str, node: &Node, member: &StackService) -> StackService {
    let service = &member.spec;
    let image = node.text_of("image");
    let task = TaskSpec {
        container: pre_start_container(node, &service.task.container),
        reservations: Resources::default(),
        restart: RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() },
        placement: Placement {
            max_replicas_per_node: None,
            devices: Vec::new(),
            ..service.task.placement.clone()
        },
        ..service.task.clone()
    };
    let spec = ServiceSpec {
        mode: ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 },
        task,
        ports: Vec::new(),
        routes: Vec::new(),
        autoscale: None,
        canary: None,
        readiness: swarm_model::ReadinessPolicy::default(),
        replace_outliers: None,
        docker_as_sent: String::new(),
        exposed_ports: Vec::new(),
        sleep: None,
        on_node_loss: None,
        schedule: None,
        ..service.clone()
    };
    let build = member.build.clone().filter(|_| image.is_empty());
    StackService { spec, build, pre_start_of: Some(name.to_owned()) }
}

/// As in Compose, a step inherits the service's files, variables and networks, but not its privileges or aliases.
fn pre_start_container(node: &Node, service: &ContainerSpec) -> ContainerSpec {
    let (image, user, workdir) = (node.text_of("image"), node.text_of("user"), node.text_of("working_dir"));
    let non_empty = |value: &str| (!value.is_empty()).then(|| value.to_owned());
    let mut env = service.env.clone();
    for variable in node.get("environment").map(environment).unwrap_or_default() {
        let name = variable.split('=').next().map(str::to_owned);
        env.retain(|other| other.split('=').next() != name.as_deref());
        env.push(variable);
    }
    ContainerSpec {
        image: non_empty(image)
            .map_or_else(|| service.image.clone(), |name| ImageRef { name, ..ImageRef::default() }),
        args: node.get("command").map(read_strings).unwrap_or_default(),
        env,
        user: non_empty(user).or_else(|| service.user.clone().filter(|_| image.is_empty())),
        workdir: non_empty(workdir).or_else(|| service.workdir.clone()),
        privileged: node.get("privileged").map(text).as_deref() == Some("true"),
        mounts: service.mounts.clone(),
        files: service.files.clone(),
        hosts: service.hosts.clone(),
        dns: service.dns.clone(),
        dns_search: service.dns_search.clone(),
        dns_options: service.dns_options.clone(),
        log_driver: service.log_driver.clone(),
        labels: service.labels.clone(),
        host_network: service.host_network,
        no_network: service.no_network,
        network_of: service.network_of.clone(),
        networks: service.networks.keys().map(|network| (network.clone(), [].into())).collect(),
        ..ContainerSpec::new(ImageRef::default())
    }
}

/// Returns the service whose step the job `name` would be, or `name` if it is no such job's name.
pub fn owner(name: &str) -> &str {
    name.rsplit_once("-pre-start-").map_or(name, |(service, _)| service)
}
