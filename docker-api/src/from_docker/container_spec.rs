//! The container part of a service's spec.

use std::collections::{BTreeSet, HashMap};

use bollard_stubs::models as docker;
use swarm_proto::v1;

use super::mount::convert_mounts;
use super::{
    Warnings, is_set, nanos_to_micros, reject_if_set, sorted_map, str_or_empty, to_limit, to_unsigned,
};
use crate::error::{Error, Result};
use crate::to_docker::{Catalog, file_target, image_reference};

const CREDENTIAL_SPEC: &str = "a Windows credential spec";

/// Converts a spec whose options without effect the caller has already handled.
pub(super) fn container_spec(
    spec: docker::TaskSpecContainerSpec,
    current: v1::ContainerSpec,
    catalog: &Catalog,
) -> Result<v1::ContainerSpec> {
    convert_container(spec, current, catalog, &mut Warnings::default())
}

pub(super) fn convert_container(
    spec: docker::TaskSpecContainerSpec,
    current: v1::ContainerSpec,
    catalog: &Catalog,
    warnings: &mut Warnings,
) -> Result<v1::ContainerSpec> {
    #[rustfmt::skip]
    let docker::TaskSpecContainerSpec {
        image, labels, command, args, hostname, env, dir, user, groups, privileges, tty, open_stdin, read_only, mounts,
        stop_signal, stop_grace_period, healthcheck, hosts, dns_config, secrets, oom_score_adj, configs, isolation, init,
        sysctls, capability_add, capability_drop, ulimits,
    } = spec;
    reject_if_set(&[("--isolation hyperv", str_or_empty(&isolation) == "hyperv")])?;
    warnings.ignored_if_set(&[("--isolation", str_or_empty(&isolation) == "process")]);
    let privileges = convert_privileges(privileges.unwrap_or_default(), warnings)?;
    let secrets = secrets.into_iter().flatten().map(|it| to_file_use(v1::FileKind::Secret, it, catalog));
    let configs = configs.into_iter().flatten().filter_map(|config| as_secret(config, warnings));
    let configs = configs.map(|it| to_file_use(v1::FileKind::Config, it, catalog));
    let files = secrets.chain(configs).collect::<Result<_>>()?;
    let mounts = convert_mounts(mounts.unwrap_or_default(), warnings)?;
    let ulimits = ulimits.into_iter().flatten().map(ulimit).collect::<Result<_>>()?;
    let hosts = hosts.iter().flatten().map(|line| parse_host_entries(line)).collect::<Result<Vec<_>>>()?;
    let docker::TaskSpecContainerSpecDnsConfig { nameservers, search, options } =
        dns_config.unwrap_or_default();
    Ok(v1::ContainerSpec {
        image: Some(merge_image_ref(image.unwrap_or_default(), current.image)),
        entrypoint: command.unwrap_or_default(),
        args: args.unwrap_or_default(),
        env: env.into_iter().flatten().filter(|entry| !entry.is_empty()).collect(),
        workdir: dir.unwrap_or_default(),
        user: user.unwrap_or_default(),
        groups: groups.unwrap_or_default(),
        hostname: hostname.unwrap_or_default(),
        hosts: hosts.concat(),
        labels: sorted_map(labels),
        mounts: in_current_order(mounts, &current.mounts),
        read_only: is_set(&read_only),
        init: is_set(&init),
        tty: is_set(&tty),
        open_stdin: is_set(&open_stdin),
        cap_add: merge_capabilities(capability_add.unwrap_or_default(), current.cap_add),
        cap_drop: merge_capabilities(capability_drop.unwrap_or_default(), current.cap_drop),
        sysctls: sorted_map(sysctls),
        ulimits: in_current_order(ulimits, &current.ulimits),
        stop_signal: stop_signal.unwrap_or_default(),
        stop_grace_period: nanos_to_micros("StopGracePeriod", stop_grace_period)?,
        health: healthcheck.map(health_check).transpose()?,
        seccomp_unconfined: privileges.seccomp_unconfined,
        no_new_privileges: privileges.no_new_privileges,
        new_privileges: current.new_privileges && !privileges.no_new_privileges,
        dns: nameservers.unwrap_or_default(),
        dns_search: search.unwrap_or_default(),
        dns_options: options.unwrap_or_default(),
        oom_score_adj: to_unsigned("OomScoreAdj", oom_score_adj)?,
        files: merge_files(files, &current.files),
        ..current
    })
}

struct Privileges {
    seccomp_unconfined: bool,
    no_new_privileges: bool,
}

fn convert_privileges(
    privileges: docker::TaskSpecContainerSpecPrivileges,
    warnings: &mut Warnings,
) -> Result<Privileges> {
    #[rustfmt::skip]
    let docker::TaskSpecContainerSpecPrivileges {
        credential_spec, se_linux_context, seccomp, app_armor, no_new_privileges,
    } = privileges;
    let docker::TaskSpecContainerSpecPrivilegesSeccomp { mode, profile } = seccomp.unwrap_or_default();
    let docker::TaskSpecContainerSpecPrivilegesAppArmor { mode: app_armor } = app_armor.unwrap_or_default();
    // Containers get no SELinux label, which is what `disable` requests.
    let docker::TaskSpecContainerSpecPrivilegesSeLinuxContext { disable: _, user, role, typ, level } =
        se_linux_context.unwrap_or_default();
    let docker::TaskSpecContainerSpecPrivilegesCredentialSpec { config, file, registry } =
        credential_spec.unwrap_or_default();
    reject_if_set(&[
        ("a custom seccomp profile", str_or_empty(&mode) == "custom" || is_set(&profile)),
        ("an SELinux context", [user, role, typ, level].iter().any(is_set)),
    ])?;
    warnings.ignored_if_set(&[
        (CREDENTIAL_SPEC, [config, file, registry].iter().any(is_set)),
        ("an AppArmor profile", str_or_empty(&app_armor) == "default"),
    ]);
    Ok(Privileges {
        seccomp_unconfined: str_or_empty(&mode) == "unconfined",
        no_new_privileges: is_set(&no_new_privileges),
    })
}

/// Restores the order of `current`. The Docker CLI sorts lists, and a reordered spec would replace the tasks.
pub(super) fn in_current_order<T: PartialEq>(mut items: Vec<T>, current: &[T]) -> Vec<T> {
    items.sort_by_cached_key(|item| current.iter().position(|old| old == item).unwrap_or(usize::MAX));
    items
}

/// Keeps `current` if only the spelling differs. The Docker CLI rewrites names, e.g. `chown` as `CAP_CHOWN`.
fn merge_capabilities(names: Vec<String>, current: Vec<String>) -> Vec<String> {
    let set = |names: &[String]| -> BTreeSet<_> {
        names.iter().map(|name| name.to_uppercase().replacen("CAP_", "", 1)).collect()
    };
    if set(&names) == set(&current) { current } else { names }
}

fn merge_image_ref(name: String, current: Option<v1::ImageRef>) -> v1::ImageRef {
    current
        .filter(|current| image_reference(current) == name)
        .unwrap_or(v1::ImageRef { name, ..Default::default() })
}

fn parse_host_entries(line: &str) -> Result<Vec<v1::HostEntry>> {
    let invalid = || Error::invalid(format!("invalid host entry {line:?}: must be \"ADDRESS NAME\""));
    let (address, names) = line.trim().split_once(char::is_whitespace).ok_or_else(invalid)?;
    Ok(names
        .split_whitespace()
        .map(|name| v1::HostEntry { name: name.to_owned(), address: address.to_owned() })
        .collect())
}

fn ulimit(docker::ResourcesUlimits { name, soft, hard }: docker::ResourcesUlimits) -> Result<v1::Ulimit> {
    Ok(v1::Ulimit {
        name: name.unwrap_or_default(),
        soft: to_limit("ulimit", soft)?,
        hard: to_limit("ulimit", hard)?,
    })
}

pub(super) fn log_driver(
    name: Option<String>,
    options: Option<HashMap<String, String>>,
) -> Option<v1::LogDriver> {
    name.filter(|name| !name.is_empty()).map(|name| v1::LogDriver { name, options: sorted_map(options) })
}

/// Returns `None` for a config with a runtime target, which holds a credential spec and is not mounted.
fn as_secret(
    config: docker::TaskSpecContainerSpecConfigs,
    warnings: &mut Warnings,
) -> Option<docker::TaskSpecContainerSpecSecrets> {
    let docker::TaskSpecContainerSpecConfigs { file, runtime, config_id, config_name } = config;
    warnings.ignored_if_set(&[(CREDENTIAL_SPEC, runtime.is_some())]);
    let docker::TaskSpecContainerSpecFile1 { name, uid, gid, mode } =
        file.or(runtime.is_none().then(Default::default))?;
    let file = Some(docker::TaskSpecContainerSpecFile { name, uid, gid, mode });
    Some(docker::TaskSpecContainerSpecSecrets { file, secret_id: config_id, secret_name: config_name })
}

fn to_file_use(
    kind: v1::FileKind,
    reference: docker::TaskSpecContainerSpecSecrets,
    catalog: &Catalog,
) -> Result<v1::FileUse> {
    let docker::TaskSpecContainerSpecSecrets { file, secret_id, secret_name } = reference;
    let docker::TaskSpecContainerSpecFile { name, uid, gid, mode } = file.unwrap_or_default();
    let owner = |id: &Option<String>| match str_or_empty(id) {
        "" => Ok(0),
        id => id.parse().map_err(|_| Error::invalid(format!("invalid UID or GID {id:?}: must be a number"))),
    };
    Ok(v1::FileUse {
        kind: kind.into(),
        source: catalog.file_name(str_or_empty(&secret_id)).unwrap_or(str_or_empty(&secret_name)).to_owned(),
        uid: owner(&uid)?,
        gid: owner(&gid)?,
        // Docker ignores the bits above the permissions too.
        mode: mode.map(|mode| mode & 0o777),
        target: name.unwrap_or_default(),
        ..Default::default()
    })
}

/// Copies from `current` what Docker cannot express: secrets in variables, file versions and write permissions.
fn merge_files(mut files: Vec<v1::FileUse>, current: &[v1::FileUse]) -> Vec<v1::FileUse> {
    for new in &mut files {
        let is_same = |old: &&v1::FileUse| {
            old.env.is_empty()
                && (old.kind, &old.source, file_target(old)) == (new.kind, &new.source, file_target(new))
        };
        if let Some(old) = current.iter().find(is_same) {
            *new = v1::FileUse { uid: new.uid, gid: new.gid, mode: new.mode, ..old.clone() };
        }
    }
    files.extend(current.iter().filter(|file| !file.env.is_empty()).cloned());
    in_current_order(files, current)
}

fn health_check(check: docker::HealthConfig) -> Result<v1::HealthCheck> {
    let docker::HealthConfig { test, interval, timeout, retries, start_period, start_interval } = check;
    let words = test.unwrap_or_default();
    let invalid =
        || Error::invalid(format!("invalid health check {words:?}: must start with NONE, CMD or CMD-SHELL"));
    Ok(v1::HealthCheck {
        test: words
            .split_first()
            .map(|(kind, rest)| parse_health_test(kind, rest).ok_or_else(invalid))
            .transpose()?,
        interval_micros: nanos_to_micros("Interval", interval)?.unwrap_or(0),
        timeout_micros: nanos_to_micros("Timeout", timeout)?.unwrap_or(0),
        retries: to_unsigned("Retries", retries)?,
        start_period_micros: nanos_to_micros("StartPeriod", start_period)?.unwrap_or(0),
        start_interval_micros: nanos_to_micros("StartInterval", start_interval)?.unwrap_or(0),
    })
}

fn parse_health_test(kind: &str, arguments: &[String]) -> Option<v1::health_check::Test> {
    use v1::command::{Arguments, Form};
    use v1::health_check::{Http, Off, Test};
    let command = |form| Test::Command(v1::Command { form: Some(form) });
    Some(match (kind, arguments) {
        ("NONE", _) => Test::Off(Off {}),
        ("CMD", _) => command(Form::Exec(Arguments { arguments: arguments.to_vec() })),
        ("CMD-SHELL", [line, ..]) => command(Form::Shell(line.clone())),
        ("TCP", [port]) => Test::TcpPort(port.parse().ok()?),
        ("HTTP", [target]) => {
            let (port, path) = target.split_at(target.find('/')?);
            Test::Http(Http {
                port: if port.is_empty() { 0 } else { port.parse().ok()? },
                path: path.to_owned(),
            })
        }
        _ => return None,
    })
}
