//! Rewords the messages of the model and the managers for the author of a Compose file.
//!
//! Those messages name a setting by its flag of `service create`. A flag in a suggested `swarmctl` command stays.

#[cfg(test)]
mod tests;

use swarm_model::SpecError;

/// The suggestion for a sidecar's setting. A deployment would undo it, so it is dropped with the rest of the message.
const SIDECAR_SUGGESTION: &str = " instead: swarmctl service update ";

/// Passages that need other words around the key.
#[rustfmt::skip]
const PASSAGES: &[(&str, &str)] = &[
    (" (with --route: share-with=STACK)", ""),
    ("in --route-add or in the Compose file", "in x-swarm.routes"),
    ("--mount volume-opt=KEY=VALUE, or with driver_opts in a Compose file", "driver_opts"),
    ("--mount type=bind", "a bind mount under volumes"),
    ("a volume created with --per-node", "an external volume from swarmctl volume create --per-node"),
    ("add --force to publish", "add --force-recreate to publish"),
    (" (on an update, --force also replaces the service's tasks)", ""),
    ("--no-resolve-image for a service, --pull never for a stack", "--pull never"),
];

/// Each flag's key. A colon follows the keys whose flags appear with a value. The first match is used.
#[rustfmt::skip]
const KEYS: &[(&str, &str)] = &[
    ("--add-host", "extra_hosts:"),
    ("--alias", "networks.*.aliases"),
    ("--args", "command"),
    ("--autoscale", "x-swarm.autoscale"),
    ("--blkio-weight", "blkio_config.weight"),
    ("--canary", "x-swarm.canary"),
    ("--cap-add", "cap_add:"),
    ("--cap-drop", "cap_drop:"),
    ("--constraint", "deploy.placement.constraints"),
    ("--container-label", "labels"),
    ("--cpu-period", "cpu_period"),
    ("--cpu-shares", "cpu_shares"),
    ("--cpuset-cpus", "cpuset"),
    ("--depends-on", "depends_on"),
    ("--device", "devices:"),
    ("--device-cgroup-rule", "device_cgroup_rules"),
    ("--dns", "dns"),
    ("--dns-option", "dns_opt"),
    ("--dns-search", "dns_search"),
    ("--docker-api", "x-swarm.docker_api:"),
    ("--encrypt-to", "x-swarm.backup.encrypt_to"),
    ("--endpoint", "endpoint"),
    ("--env", "environment"),
    ("--every", "x-swarm.backup.every"),
    ("--group", "group_add"),
    ("--health-cmd", "healthcheck.test"),
    ("--health-interval", "healthcheck.interval"),
    ("--health-start-interval", "healthcheck.start_interval"),
    ("--health-start-period", "healthcheck.start_period"),
    ("--health-timeout", "healthcheck.timeout"),
    ("--host", "extra_hosts"),
    ("--host-ip", "ports.host_ip"),
    ("--ipc", "ipc:"),
    ("--ipv6", "enable_ipv6: true"),
    ("--keep", "x-swarm.backup.keep"),
    ("--keep-daily", "x-swarm.backup.keep_daily"),
    ("--keep-weekly", "x-swarm.backup.keep_weekly"),
    ("--limit-cpu", "deploy.resources.limits.cpus (or cpus)"),
    ("--limit-memory", "deploy.resources.limits.memory (or mem_limit)"),
    ("--link", "links"),
    ("--log-driver", "logging.driver"),
    ("--log-opt", "logging.options:"),
    ("--mac-address", "mac_address"),
    ("--memory-swap", "memswap_limit"),
    ("--mode", "deploy.mode:"),
    ("--mount", "volumes"),
    ("--network host", "network_mode: host"),
    ("--network none", "network_mode: none"),
    ("--network", "networks"),
    ("--on-node-loss", "x-swarm.on_node_loss:"),
    ("--oom-score-adj", "oom_score_adj:"),
    ("--pid", "pid:"),
    ("--placement-pref", "deploy.placement.preferences:"),
    ("--post-start", "post_start"),
    ("--pre-backup", "x-swarm.backup.pre_backup"),
    ("--pre-stop", "pre_stop"),
    ("--primary-network", "networks.*.gw_priority"),
    ("--privileged", "privileged: true"),
    ("--publish", "ports"),
    ("--ready-timeout", "x-swarm.readiness.timeout"),
    ("--region", "region"),
    ("--replace-outliers", "x-swarm.replace_outliers"),
    ("--replicas", "deploy.replicas:"),
    ("--replicas-max-per-node", "deploy.placement.max_replicas_per_node"),
    ("--reserve-cpu", "deploy.resources.reservations.cpus"),
    ("--reserve-memory", "deploy.resources.reservations.memory"),
    ("--rollback", "deploy.rollback_config"),
    ("--rollback-failure-action", "deploy.rollback_config.failure_action:"),
    ("--route", "x-swarm.routes"),
    ("--schedule", "x-swarm.schedule"),
    ("--secret", "secret"),
    ("--security-opt", "security_opt:"),
    ("--sleep", "x-swarm.sleep"),
    ("--subnet", "ipam.config.subnet"),
    ("--sysctl", "sysctls"),
    ("--ulimit", "ulimits:"),
    ("--update", "deploy.update_config"),
    ("--update-order", "deploy.update_config.order:"),
    ("--userns", "userns_mode:"),
    ("--uts", "uts:"),
    ("--workdir", "working_dir"),
];

/// Replaces the flags in `message` with the Compose keys of the same settings.
pub fn flags_to_keys(message: &str) -> String {
    let message = message
        .split_once(SIDECAR_SUGGESTION)
        .map_or(message.to_owned(), |(start, _)| format!("{start} instead"));
    let message = PASSAGES.iter().fold(message, |message, (old, new)| message.replace(old, new));
    let (mut reworded, mut copied) = (String::new(), 0);
    for start in bare_flags(&message) {
        if let Some((flag, key)) = find_key(&message[start..]) {
            let end = start + flag.len();
            reworded += &message[copied..start];
            reworded += if message[end..].starts_with(' ') { key } else { key.trim_end_matches(':') };
            copied = end;
        }
    }
    reworded + &message[copied..]
}

/// Describes an invalid spec. The field of a [`SpecError`] is a flag's name without the dashes.
pub(super) fn describe(error: &SpecError) -> String {
    let message = error.to_string();
    let as_flag = format!("--{message}");
    flags_to_keys(if find_key(&as_flag).is_some() { &as_flag } else { &message })
}

fn is_flag_part(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '-'
}

/// Returns the row for the flag at the start of `text`.
fn find_key(text: &str) -> Option<(&'static str, &'static str)> {
    KEYS.iter()
        .copied()
        .find(|(flag, _)| text.strip_prefix(flag).is_some_and(|rest| !rest.starts_with(is_flag_part)))
}

/// Returns the offsets of the flags that are not part of a suggested command.
fn bare_flags(message: &str) -> impl Iterator<Item = usize> {
    message.match_indices("--").map(|(start, _)| start).filter(move |start| {
        let before = &message[..*start];
        let ends_command =
            |text: &str| text.contains([';', '`', ')']) || text.contains(", ") || text.contains(". ");
        let is_in_command =
            before.rsplit_once("swarmctl ").is_some_and(|(_, command)| !ends_command(command));
        (before.is_empty() || before.ends_with([' ', '('])) && !is_in_command
    })
}
