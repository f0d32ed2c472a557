//! `service inspect --pretty`.

use serde_json::Value;
use swarm_docker::inspect::{self, api_access_name, session_affinity, traffic_policy_name};
use swarm_docker::to_docker::{command_words, familiar_name, health_test};
use swarm_model::terminal_text::escape_line;
use swarm_model::{Autoscale, CanaryPolicy, GenericDemand};
use swarm_proto::v1;

use crate::cli::flags::Mode;
use crate::cli::parse::dependency_shown;
use crate::display::output::{format_cpus, format_memory, join_labels, time_ago};

pub fn show(service: &v1::Service) {
    let spec = service.spec.clone().unwrap_or_default();
    // State and policy names are read from the JSON form. Any privilege profile gives the same names.
    let json = inspect::service(service, v1::PrivilegeProfile::default());
    println!("ID:             {}", service.id);
    println!("Name:           {}", spec.name);
    print_field("Labels", &join_labels(&spec.labels));
    print_field("Mode", &format_mode(service, &spec));
    service.remarks.iter().for_each(|reason| println!("                {reason}"));
    println!(
        "Revision:       {} (created {})",
        service.revision,
        time_ago(service.meta.map_or(0, |meta| meta.created_at))
    );
    if let Some(update) = &service.update {
        let state = json_str(&json["UpdateStatus"]["State"]);
        println!("Update:         {state} (started {})", time_ago(update.started_at));
        print_field(" Message", &update.message);
        if let Some(step) = &update.canary {
            let waits_for = json_str(&json["UpdateStatus"]["Canary"]["WaitsFor"]);
            print_field(
                " Canary step",
                &format!("{}% of the clients, waiting for: {waits_for}", step.percent),
            );
        }
    }
    print_load_policies(&spec);
    print_start_conditions(&spec);
    let task = spec.task.clone().unwrap_or_default();
    print_container(&task.container.clone().unwrap_or_default());
    print_resources(&task);
    let restart = task.restart.unwrap_or_default();
    let attempts =
        if restart.max_attempts == 0 { "no limit".to_owned() } else { restart.max_attempts.to_string() };
    let in_place = if restart.in_place { ", in place" } else { "" };
    println!(
        "Restart:        {}, delay {}, attempts: {attempts}{in_place}",
        json_str(&json["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"]),
        format_seconds(restart.delay_micros.unwrap_or(0))
    );
    let is_explicit = spec.on_node_loss() != v1::OnNodeLoss::Unspecified;
    let by_default = if is_explicit { "" } else { " (default)" };
    println!("Node loss:      {}{by_default}", json_str(&json["OnNodeLoss"]));
    if spec.follow_tag {
        println!("Follows tag:    yes (updates when the image tag points to a new image)");
    }
    let placement = task.placement.unwrap_or_default();
    print_field("Constraints", &placement.constraints.join(", "));
    print_field("Group", &placement.group);
    print_field("Preferences", &placement.preferences.join(", "));
    print_update_policy("UpdateConfig", spec.update.as_ref(), &json["Spec"]);
    print_update_policy("RollbackConfig", spec.rollback.as_ref(), &json["Spec"]);
    if spec.endpoint_mode() == v1::EndpointMode::Dnsrr {
        println!("Endpoint mode:  dnsrr");
    }
    print_networking(service, &spec, task.container.as_ref());
    println!();
}

fn print_networking(service: &v1::Service, spec: &v1::ServiceSpec, container: Option<&v1::ContainerSpec>) {
    for network in container.iter().flat_map(|container| &container.networks) {
        let service_address = service.addresses.iter().find(|it| it.network == network.name);
        let address = service_address.map(|it| format!(", address {}", it.address)).unwrap_or_default();
        let aliases = network.aliases.iter().map(|alias| format!(", alias {alias}"));
        let chosen = container.iter().flat_map(|container| &container.chosen_addresses);
        let chosen =
            chosen.filter(|it| it.network == network.name).map(|it| format!(", task address {}", it.ipv4));
        let is_primary = container.is_some_and(|container| container.primary_network == network.name);
        let more: String = aliases.chain(chosen).chain(is_primary.then(|| ", primary".to_owned())).collect();
        println!("Network:        {}{address}{more}", network.name);
    }
    if container.is_some_and(|container| container.no_network) {
        println!("Network:        none");
    }
    print_field(
        "Network",
        &container
            .map(|it| &it.network_of)
            .filter(|it| !it.is_empty())
            .map_or_else(String::new, |it| format!("shared with service {it}")),
    );
    let port = |range: &swarm_model::PortRange<'_>| {
        let mapping = crate::progress::published_ports::format_range(range);
        match (traffic_policy_name(&range.first.into()), range.first.proxy_protocol) {
            ("cluster", false) => mapping,
            ("cluster", true) => format!("{mapping} (PROXY protocol)"),
            (traffic, false) => format!("{mapping} ({traffic})"),
            (traffic, true) => format!("{mapping} ({traffic}, PROXY protocol)"),
        }
    };
    let ports = crate::progress::published_ports::from_wire(&service.ports);
    print_field(
        "Ports",
        &swarm_model::PortRange::group(&ports).iter().map(port).collect::<Vec<_>>().join(", "),
    );
    crate::cli::routes::from_service(service)
        .iter()
        .for_each(|route| print_field("Route", &route.to_string()));
    if spec.session_affinity() != v1::SessionAffinity::None {
        println!("Affinity:       {}", session_affinity(spec));
    }
}

fn format_mode(service: &v1::Service, spec: &v1::ServiceSpec) -> String {
    let (mode, running, desired) =
        (Mode::from_spec(spec).name(), service.running_tasks, service.desired_tasks);
    match service.completed_tasks {
        None if service.is_asleep() => format!("{mode}, asleep"),
        None => format!("{mode}, {running} of {desired} running"),
        Some(completed) => format!(
            "{mode}, {completed} of {} completed, {running} running",
            service.smaller_run_tasks.unwrap_or(desired)
        ),
    }
}

fn print_load_policies(spec: &v1::ServiceSpec) {
    if let Some(policy) = spec.autoscale {
        print_field("Autoscale", &Autoscale::from(policy).to_string());
    }
    if let Some(policy) = spec.sleep {
        print_field("Sleep after", &swarm_model::SleepPolicy::from(policy).to_string());
    }
    if let Some(micros) = spec.replace_outliers {
        print_field("Outliers", &format!("replaced after {:?}", std::time::Duration::from_micros(micros)));
    }
    if let Some(policy) = spec.readiness {
        print_field("Readiness", &swarm_model::ReadinessPolicy::from(policy).to_string());
    }
    if let Some(policy) = spec.canary.clone() {
        print_field("Canary", &CanaryPolicy::from(policy).to_string());
    }
}

/// Prints the service's schedule and dependencies.
fn print_start_conditions(spec: &v1::ServiceSpec) {
    if let Some(schedule) = &spec.schedule {
        let zone = if schedule.time_zone.is_empty() { "UTC" } else { &schedule.time_zone };
        print_field("Schedule", &format!("{} ({zone})", schedule.cron));
    }
    print_field("Depends on", &spec.depends_on.iter().map(dependency_shown).collect::<Vec<_>>().join(" "));
}

fn print_container(container: &v1::ContainerSpec) {
    let image = container.image.clone().unwrap_or_default();
    println!("Image:          {}", familiar_name(&image.name));
    print_field(" Digest", &image.digest);
    print_field("Entrypoint", &container.entrypoint.join(" "));
    print_field("Args", &container.args.join(" "));
    print_field("Env", &container.env.join(" "));
    print_field("Dir", &container.workdir);
    print_field("User", &container.user);
    print_field("Health check", &container.health.as_ref().map(health_test).unwrap_or_default().join(" "));
    let hook = |hook: &Option<v1::Hook>| {
        let command = hook.as_ref().and_then(|hook| hook.command.as_ref());
        command.map(command_words).unwrap_or_default().join(" ")
    };
    print_field("Post-start", &hook(&container.post_start));
    print_field("Pre-stop", &hook(&container.pre_stop));
    for usage in &container.files {
        let title = if usage.kind() == v1::FileKind::Secret { "Secret:" } else { "Config:" };
        let target = if usage.env.is_empty() { usage.target.clone() } else { format!("${}", usage.env) };
        println!("{title:<16}{}, version {}, target {target}", usage.source, usage.version);
    }
    print_field("Privileges", &privilege_settings(container).join(", "));
    if let Some(driver) = &container.log_driver {
        print_field("Log driver", &driver.name);
        print_field(" Options", &join_labels(&driver.options));
    }
    print_field("Docker API", api_access_name(container.docker_api()));
    print_field(" Scope", if container.docker_api_node_scope { "node" } else { "" });
    for mount in &container.mounts {
        println!("Mount:          {}{}", mount.target, if mount.read_only { " (read-only)" } else { "" });
    }
}

/// Returns the container's privilege settings that differ from the defaults.
fn privilege_settings(container: &v1::ContainerSpec) -> Vec<String> {
    let switches = [
        (container.privileged, "privileged"),
        (container.host_network, "host network"),
        (container.host_pid, "host PID namespace"),
        (container.seccomp_unconfined, "seccomp=unconfined"),
        (container.new_privileges, "no-new-privileges=false"),
        (container.no_new_privileges, "no-new-privileges"),
    ];
    let switches = switches.into_iter().filter(|(on, _)| *on).map(|(_, name)| name.to_owned());
    let devices = container.devices.iter().map(|device| &device.path_on_host);
    let devices = devices.chain(&container.named_devices).cloned();
    let added = container.cap_add.iter().map(|name| format!("+{name}"));
    let dropped = container.cap_drop.iter().map(|name| format!("-{name}"));
    switches.chain(devices).chain(added).chain(dropped).collect()
}

fn print_resources(task: &v1::TaskSpec) {
    let amounts = |nanos: u64, bytes: u64| {
        let cpus = (nanos > 0).then(|| format!("{} CPUs", format_cpus(nanos)));
        let memory = (bytes > 0).then(|| format_memory(bytes));
        cpus.into_iter().chain(memory).collect::<Vec<_>>().join(", ")
    };
    let limits = task.limits.unwrap_or_default();
    let reservations = task.reservations.unwrap_or_default();
    print_field("Limits", &amounts(limits.cpu_nanos, limits.memory_bytes));
    let counted = task.container.iter().flat_map(|container| &container.generic_resources);
    let counted = counted.map(|(kind, amount)| match *amount {
        all if all == GenericDemand::ALL.0 => format!("all {kind}"),
        amount => format!("{amount} {kind}"),
    });
    let reserved = Some(amounts(reservations.cpu_nanos, reservations.memory_bytes));
    let reserved = reserved.filter(|amounts| !amounts.is_empty()).into_iter().chain(counted);
    print_field("Reservations", &reserved.collect::<Vec<_>>().join(", "));
}

fn print_update_policy(name: &str, policy: Option<&v1::UpdatePolicy>, spec: &Value) {
    let Some(policy) = policy else { return };
    let order = match json_str(&spec[name]["Order"]) {
        "" => "start-first where possible",
        order => order,
    };
    println!(
        "{:<16}parallelism {}, {order}, monitor {}, on failure {} (max failure ratio {})",
        format!("{name}:"),
        policy.parallelism.unwrap_or(1),
        format_seconds(policy.monitor_micros.unwrap_or(0)),
        json_str(&spec[name]["FailureAction"]),
        policy.max_failure_ratio
    );
}

#[expect(clippy::cast_precision_loss, reason = "shown to people")]
fn format_seconds(micros: u64) -> String {
    format!("{}s", micros as f64 / 1e6)
}

fn json_str(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn print_field(name: &str, value: &str) {
    if !value.is_empty() {
        println!("{:<16}{}", format!("{name}:"), escape_line(value));
    }
}
