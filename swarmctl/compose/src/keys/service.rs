//! The keys of a service.

use super::*;
use crate::yaml_node::Node;

pub const SERVICE: Kind = Kind::Object(&[
    key("profiles", KEYED_STRINGS),
    key("annotations", LABELS),
    key("attach", Kind::Bool).print_if_set(),
    key("build", Kind::ShortSyntax(expand_build, &BUILD)).print_if_set(),
    key("develop", Kind::Optional(&DEVELOP)).print_if_set(),
    key("blkio_config", BLOCK_IO).print_if_set(),
    key("cap_add", KEYED_STRINGS),
    key("cap_drop", KEYED_STRINGS),
    key("cgroup_parent", Kind::Text),
    key("cgroup", Kind::OneOf(&["host", "private"])),
    key("cpu_count", NON_NEGATIVE_INTEGER),
    key("cpu_percent", Kind::Int { min: 0, max: 100 }),
    key("cpu_period", ANY_INTEGER),
    key("cpu_quota", ANY_INTEGER),
    key("cpu_rt_period", ANY_INTEGER),
    key("cpu_rt_runtime", ANY_INTEGER),
    key("cpus", Kind::Decimal),
    key("cpuset", Kind::Text),
    key("cpu_shares", ANY_INTEGER),
    key("command", Kind::Command).print_rule(PrintRule::AlwaysInJson),
    key("configs", CONFIGS),
    key("container_name", Kind::ValidatedText(check_container_name)),
    key(
        "credential_spec",
        Kind::Object(&[key("config", Kind::Text), key("file", Kind::Text), key("registry", Kind::Text)]),
    )
    .print_if_set(),
    key("depends_on", Kind::ShortSyntax(depends_on, &Kind::Table(&DEPENDENCY))),
    key("deploy", Kind::Optional(&DEPLOY)).print_if_set(),
    key("device_cgroup_rules", STRING_LIST),
    key("devices", Kind::List(&Kind::ShortSyntax(device, &DEVICE), DuplicatePolicy::Replaced(target_key))),
    key("dns", Kind::ShortSyntax(nonempty_strings, &KEYED_STRINGS)),
    key("dns_opt", KEYED_STRINGS),
    key("dns_search", Kind::ShortSyntax(scalar_to_list, &KEYED_STRINGS)),
    key("domainname", Kind::Text),
    key("entrypoint", Kind::Command).print_rule(PrintRule::AlwaysInJson),
    key("provider", PROVIDER).print_if_set(),
    key("environment", Kind::PairsKind(PairsKind::Environment)),
    key(
        "env_file",
        Kind::ShortSyntax(
            scalar_to_list,
            &Kind::List(&Kind::ShortSyntax(env_file, &ENV_FILE), DuplicatePolicy::Replaced(path_key)),
        ),
    ),
    key("expose", Kind::List(&Kind::TextOrInt, DuplicatePolicy::Replaced(entry_name))),
    key("extends", Kind::ShortSyntax(expand_extends, &EXTENDS)).print_rule(PrintRule::Never),
    key("external_links", STRING_LIST),
    key("extra_hosts", EXTRA_HOSTS),
    key("group_add", Kind::List(&Kind::TextOrInt, DuplicatePolicy::Rejected)),
    key(
        "gpus",
        Kind::ShortSyntax(
            gpus,
            &Kind::List(
                &Kind::ShortSyntax(device_request, &Kind::Object(DEVICE_REQUEST)),
                DuplicatePolicy::Allowed,
            ),
        ),
    ),
    key("hostname", Kind::Text),
    key("healthcheck", HEALTH_CHECK).print_if_set(),
    key("image", Kind::Text),
    key("init", Kind::Bool).print_if_set(),
    key("ipc", Kind::Text),
    key("isolation", Kind::Text),
    key("labels", LABELS),
    key("label_file", PATHS),
    key("links", KEYED_STRINGS),
    key("logging", Kind::DriverConfig(&[key("driver", Kind::Text), key("options", OPTIONS)])).print_if_set(),
    key("mem_limit", Kind::Size),
    key("mem_reservation", Kind::Size),
    key("memswap_limit", Kind::Size),
    key("mem_swappiness", Kind::Size),
    key("mac_address", Kind::Text),
    key("models", Kind::ShortSyntax(names_to_map, &Kind::Table(&Kind::Optional(&MODEL_REFERENCE)))),
    key("network_mode", Kind::Text),
    key("networks", Kind::ShortSyntax(names_to_map, &Kind::Table(&Kind::Optional(&NETWORK_ATTACHMENT)))),
    key("oom_kill_disable", Kind::Bool),
    key("oom_score_adj", Kind::Int { min: -1000, max: 1000 }),
    key("pid", Kind::Optional(&Kind::Text)),
    key("pids_limit", ANY_INTEGER),
    key("platform", Kind::Text),
    key("ports", Kind::ShortSyntax(ports, &Kind::List(&PORT, DuplicatePolicy::Replaced(port_key)))),
    key("privileged", Kind::Bool),
    key("pull_policy", Kind::ValidatedText(check_pull_policy)),
    key("pull_refresh_after", Kind::Text).print_rule(PrintRule::Never),
    key("read_only", Kind::Bool),
    key("restart", Kind::Text),
    key("runtime", Kind::Text),
    key("scale", ANY_INTEGER).print_if_set(),
    key("secrets", SECRETS),
    key("security_opt", STRING_LIST),
    key("shm_size", Kind::Size),
    key("stdin_open", Kind::Bool),
    key("stop_grace_period", Kind::Duration).print_if_set(),
    key("stop_signal", Kind::Text),
    key("storage_opt", OPTIONS),
    key("sysctls", LABELS),
    key("tmpfs", Kind::ShortSyntax(scalar_to_list, &KEYED_STRINGS)),
    key("tty", Kind::Bool),
    key("ulimits", ULIMITS),
    key("use_api_socket", Kind::Bool),
    key("user", Kind::Text),
    key("userns_mode", Kind::Text),
    key("uts", Kind::Text),
    key("volumes", Kind::List(&Kind::ShortSyntax(volume, &MOUNT), DuplicatePolicy::Replaced(target_key))),
    key("volumes_from", STRING_LIST),
    key("working_dir", Kind::Text),
    key("pre_start", Kind::List(&PRE_START, DuplicatePolicy::Allowed)),
    key("post_start", Kind::List(&HOOK, DuplicatePolicy::Allowed)),
    key("pre_stop", Kind::List(&HOOK, DuplicatePolicy::Allowed)),
]);

const DEPENDENCY: Kind = Kind::Object(&[
    key("condition", Kind::OneOf(&["service_started", "service_healthy", "service_completed_successfully"])),
    key("restart", Kind::Bool),
    key("required", Kind::Bool).print_if_set(),
]);

const EXTENDS: Kind = Kind::Object(&[key("file", Kind::Text), key("service", Kind::Text).required()]);

const ENV_FILE: Kind = Kind::Object(&[
    key("path", Kind::PathKind(PathKind::Any)).required(),
    key("required", Kind::Bool).print_if_set(),
    key("format", Kind::Text),
]);

const DEVICE: Kind = Kind::Object(&[
    key("source", Kind::Text).required(),
    key("target", Kind::Text).required(),
    key("permissions", Kind::Text),
]);

const PROVIDER: Kind = Kind::Object(&[
    key("type", Kind::Text).required(),
    key(
        "options",
        Kind::Table(&Kind::ShortSyntax(
            scalar_to_list,
            &Kind::List(&Kind::TextOrInt, DuplicatePolicy::Allowed),
        )),
    ),
]);

const HEALTH_CHECK: Kind = Kind::Object(&[
    key(
        "test",
        Kind::Unmerged(&Kind::ShortSyntax(health_test, &Kind::List(&Kind::Text, DuplicatePolicy::Allowed))),
    ),
    key("timeout", Kind::Duration).print_if_set(),
    key("interval", Kind::Duration).print_if_set(),
    key("retries", NON_NEGATIVE_INTEGER).print_if_set(),
    key("start_period", Kind::Duration).print_if_set(),
    key("start_interval", Kind::Duration).print_if_set(),
    key("disable", Kind::Bool),
]);

const MODEL_REFERENCE: Kind = Kind::Object(&[key("endpoint_var", Kind::Text), key("model_var", Kind::Text)]);

const NETWORK_ATTACHMENT: Kind = Kind::Object(&[
    key("aliases", KEYED_STRINGS),
    key("driver_opts", OPTIONS),
    key("gw_priority", ANY_INTEGER),
    key("interface_name", Kind::Text),
    key("ipv4_address", Kind::Text),
    key("ipv6_address", Kind::Text),
    key("link_local_ips", KEYED_STRINGS),
    key("mac_address", Kind::Text),
    key("priority", ANY_INTEGER),
]);

const PORT: Kind = Kind::Object(&[
    key("name", Kind::Text),
    key("mode", Kind::Text),
    key("host_ip", Kind::Text),
    key("target", Kind::Int { min: 1, max: 65_535 }).required(),
    key("published", Kind::TextOrInt),
    key("protocol", Kind::Text),
    key("app_protocol", Kind::Text),
]);

const MOUNT: Kind = Kind::Object(&[
    key("type", Kind::OneOf(&["bind", "volume", "tmpfs", "cluster", "npipe", "image"])).required(),
    key("source", Kind::Text),
    key("target", Kind::Text).required(),
    key("read_only", Kind::Bool),
    // Internal key: the source is a relative path, so it refers to the client's machine.
    key("#local", Kind::Bool).print_rule(PrintRule::Never),
    // Internal key: the source starts with `~`.
    key("#home", Kind::Bool).print_rule(PrintRule::Never),
    key("consistency", Kind::Text),
    key(
        "bind",
        Kind::Object(&[
            key("selinux", Kind::OneOf(&["z", "Z"])),
            key("propagation", Kind::Text),
            key("create_host_path", Kind::Bool),
            key("recursive", Kind::OneOf(&["enabled", "disabled", "writable", "readonly"])),
        ]),
    )
    .print_if_set(),
    key(
        "volume",
        Kind::Object(&[key("labels", LABELS), key("nocopy", Kind::Bool), key("subpath", Kind::Text)]),
    )
    .print_if_set(),
    key("tmpfs", Kind::Object(&[key("size", Kind::Size), key("mode", ANY_INTEGER)])).print_if_set(),
    key("image", Kind::Object(&[key("subpath", Kind::Text)])).print_if_set(),
]);

const HOOK: Kind = Kind::Object(&[
    key("command", Kind::Command).print_rule(PrintRule::AlwaysInJson).required(),
    key("user", Kind::Text),
    key("privileged", Kind::Bool),
    key("working_dir", Kind::Text),
    key("environment", Kind::PairsKind(PairsKind::Variables)),
]);

/// A `pre_start` hook, which runs in a separate container.
const PRE_START: Kind = Kind::Object(&[
    key("command", Kind::Command).print_rule(PrintRule::AlwaysInJson),
    key("image", Kind::Text),
    key("user", Kind::Text),
    key("privileged", Kind::Bool),
    key("working_dir", Kind::Text),
    key("environment", Kind::PairsKind(PairsKind::Variables)),
    key("per_replica", Kind::Bool),
]);

const DEVELOP: Kind = Kind::Object(&[key(
    "watch",
    Kind::List(
        &Kind::Object(&[
            key("path", Kind::PathKind(PathKind::Watched)).print_if_set().required(),
            key("action", Kind::OneOf(&["rebuild", "sync", "restart", "sync+restart", "sync+exec"]))
                .print_if_set()
                .required(),
            key("target", Kind::Text),
            key("exec", HOOK).print_rule(PrintRule::AlwaysInJson),
            key("include", STRING_OR_LIST),
            key("ignore", STRING_OR_LIST),
            key("initial_sync", Kind::Bool),
        ]),
        DuplicatePolicy::Allowed,
    ),
)]);

const BLOCK_IO: Kind = Kind::Object(&[
    key("weight", NON_NEGATIVE_INTEGER),
    key(
        "weight_device",
        Kind::List(
            &Kind::Object(&[
                key("path", Kind::Text).print_if_set(),
                key("weight", NON_NEGATIVE_INTEGER).print_if_set(),
            ]),
            DuplicatePolicy::Allowed,
        ),
    ),
    key("device_read_bps", DEVICE_RATE_LIMITS),
    key("device_read_iops", DEVICE_RATE_LIMITS),
    key("device_write_bps", DEVICE_RATE_LIMITS),
    key("device_write_iops", DEVICE_RATE_LIMITS),
]);
const DEVICE_RATE_LIMITS: Kind = Kind::List(
    &Kind::Object(&[key("path", Kind::Text).print_if_set(), key("rate", Kind::Size).print_if_set()]),
    DuplicatePolicy::Allowed,
);

fn target_key(node: &Node) -> String {
    node.text_of("target").to_owned()
}

fn path_key(node: &Node) -> String {
    node.text_of("path").to_owned()
}

/// Like Compose, accepts any string that contains a valid name as a substring.
fn check_container_name(name: &str) -> Result<(), String> {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let has_name = name.as_bytes().windows(2).any(|pair| pair[0].is_ascii_alphanumeric() && is_part(pair[1]));
    let pattern = "[a-zA-Z0-9][a-zA-Z0-9_.-]+";
    if has_name { Ok(()) } else { Err(format!("has the invalid value {name:?}: must match {pattern}")) }
}

fn check_pull_policy(policy: &str) -> Result<(), String> {
    const PULL_POLICIES: [&str; 9] =
        ["always", "never", "build", "if_not_present", "missing", "refresh", "daily", "weekly", "every_"];
    if PULL_POLICIES.iter().any(|known| policy.contains(known)) {
        return Ok(());
    }
    Err(format!("has the invalid value {policy:?}: must be one of {}12h", PULL_POLICIES.join(", ")))
}
