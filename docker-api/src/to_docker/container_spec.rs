//! The container part of a service's spec.

use bollard_stubs::models as docker;
use swarm_proto::v1;

use super::{Catalog, image_reference, non_default, non_empty, to_hash_map, to_nanos, to_signed};

pub fn container_spec(container: &v1::ContainerSpec, catalog: &Catalog) -> docker::TaskSpecContainerSpec {
    // Docker cannot express a secret in an environment variable.
    let files = |kind| container.files.iter().filter(move |file| file.kind() == kind && file.env.is_empty());
    docker::TaskSpecContainerSpec {
        image: Some(container.image.as_ref().map(image_reference).unwrap_or_default()),
        labels: non_default(&to_hash_map(&container.labels)),
        command: non_default(&container.entrypoint),
        args: non_default(&container.args),
        hostname: non_default(&container.hostname),
        env: non_default(&container.env),
        dir: non_default(&container.workdir),
        user: non_default(&container.user),
        groups: non_default(&container.groups),
        privileges: non_default(&privileges(container)),
        tty: non_default(&container.tty),
        open_stdin: non_default(&container.open_stdin),
        read_only: non_default(&container.read_only),
        mounts: non_empty(container.mounts.iter().map(mount)),
        stop_signal: non_default(&container.stop_signal),
        stop_grace_period: container.stop_grace_period.map(to_nanos),
        healthcheck: container.health.as_ref().map(health_check),
        hosts: non_empty(container.hosts.iter().map(|host| format!("{} {}", host.address, host.name))),
        dns_config: Some(docker::TaskSpecContainerSpecDnsConfig {
            nameservers: non_default(&container.dns),
            search: non_default(&container.dns_search),
            options: non_default(&container.dns_options),
        }),
        secrets: non_empty(files(v1::FileKind::Secret).map(|file| secret_reference(file, catalog))),
        configs: non_empty(
            files(v1::FileKind::Config).map(|file| to_config_reference(secret_reference(file, catalog))),
        ),
        oom_score_adj: non_default(&container.oom_score_adj.into()),
        isolation: None,
        init: Some(container.init),
        sysctls: non_default(&to_hash_map(&container.sysctls)),
        capability_add: non_default(&container.cap_add),
        capability_drop: non_default(&container.cap_drop),
        ulimits: non_empty(container.ulimits.iter().map(ulimit)),
    }
}

fn privileges(container: &v1::ContainerSpec) -> docker::TaskSpecContainerSpecPrivileges {
    docker::TaskSpecContainerSpecPrivileges {
        no_new_privileges: non_default(&container.no_new_privileges),
        seccomp: container.seccomp_unconfined.then_some(docker::TaskSpecContainerSpecPrivilegesSeccomp {
            mode: Some(docker::TaskSpecContainerSpecPrivilegesSeccompModeEnum::UNCONFINED),
            profile: None,
        }),
        ..Default::default()
    }
}

fn secret_reference(file: &v1::FileUse, catalog: &Catalog) -> docker::TaskSpecContainerSpecSecrets {
    docker::TaskSpecContainerSpecSecrets {
        file: Some(docker::TaskSpecContainerSpecFile {
            name: Some(file_target(file).to_owned()),
            uid: Some(file.uid.to_string()),
            gid: Some(file.gid.to_string()),
            mode: file.mode,
        }),
        secret_id: catalog.file_ids.get(&(file.kind, file.source.clone())).cloned(),
        secret_name: Some(file.source.clone()),
    }
}

/// Returns a file's target as Docker shows it: relative if the file is in its default location.
pub fn file_target(file: &v1::FileUse) -> &str {
    let relative = match file.kind() {
        v1::FileKind::Secret => file.target.strip_prefix("/run/secrets/"),
        _ => file.target.strip_prefix('/').filter(|name| *name == file.source),
    };
    relative.unwrap_or(&file.target)
}

fn to_config_reference(
    reference: docker::TaskSpecContainerSpecSecrets,
) -> docker::TaskSpecContainerSpecConfigs {
    let docker::TaskSpecContainerSpecFile { name, uid, gid, mode } = reference.file.unwrap_or_default();
    docker::TaskSpecContainerSpecConfigs {
        file: Some(docker::TaskSpecContainerSpecFile1 { name, uid, gid, mode }),
        runtime: None,
        config_id: reference.secret_id,
        config_name: reference.secret_name,
    }
}

pub(super) fn ulimit(limit: &v1::Ulimit) -> docker::ResourcesUlimits {
    docker::ResourcesUlimits {
        name: Some(limit.name.clone()),
        soft: Some(to_signed(limit.soft)),
        hard: Some(to_signed(limit.hard)),
    }
}

pub fn health_check(check: &v1::HealthCheck) -> docker::HealthConfig {
    docker::HealthConfig {
        test: non_default(&health_test(check)),
        interval: non_default(&to_nanos(check.interval_micros)),
        timeout: non_default(&to_nanos(check.timeout_micros)),
        retries: non_default(&check.retries.into()),
        start_period: non_default(&to_nanos(check.start_period_micros)),
        start_interval: non_default(&to_nanos(check.start_interval_micros)),
    }
}

/// Converts a health check's test. `HTTP` and `TCP` are extensions to Docker. An empty list means the image's test.
pub fn health_test(check: &v1::HealthCheck) -> Vec<String> {
    use v1::health_check::Test;
    match &check.test {
        None => Vec::new(),
        Some(Test::Off(_)) => vec!["NONE".to_owned()],
        Some(Test::Command(command)) => command_words(command),
        Some(Test::Http(v1::health_check::Http { port: 0, path })) => vec!["HTTP".to_owned(), path.clone()],
        Some(Test::Http(http)) => vec!["HTTP".to_owned(), format!("{}{}", http.port, http.path)],
        Some(Test::TcpPort(port)) => vec!["TCP".to_owned(), port.to_string()],
    }
}

pub fn command_words(command: &v1::Command) -> Vec<String> {
    use v1::command::Form;
    match &command.form {
        None => Vec::new(),
        Some(Form::Shell(line)) => vec!["CMD-SHELL".to_owned(), line.clone()],
        Some(Form::Exec(exec)) => std::iter::once("CMD".to_owned()).chain(exec.arguments.clone()).collect(),
    }
}

pub fn mount(mount: &v1::Mount) -> docker::Mount {
    use docker::MountType;
    use v1::mount::Kind;
    let mut converted = docker::Mount {
        target: Some(mount.target.clone()),
        read_only: non_default(&mount.read_only),
        ..Default::default()
    };
    let flags = swarm_model::BindFlags { no_exec: mount.bind_no_exec, no_symfollow: mount.bind_no_symfollow };
    match &mount.kind {
        // Docker has these flags only for volumes.
        Some(Kind::BindSource(source)) if flags != Default::default() => {
            let flags = flags.names().fold("bind".to_owned(), |text, flag| text + "," + flag);
            set_local_volume(&mut converted, [("type", "none"), ("device", source), ("o", &flags)]);
        }
        Some(Kind::BindSource(source)) => {
            (converted.typ, converted.source) = (Some(MountType::BIND), non_default(source));
            converted.bind_options = non_default(&docker::MountBindOptions {
                create_mountpoint: non_default(&mount.bind_create),
                ..Default::default()
            });
        }
        Some(Kind::VolumeName(name)) => {
            (converted.typ, converted.source) = (Some(MountType::VOLUME), non_default(name));
            let (no_copy, subpath) = (non_default(&mount.volume_no_copy), non_default(&mount.volume_subpath));
            converted.volume_options =
                non_default(&docker::MountVolumeOptions { no_copy, subpath, ..Default::default() });
        }
        Some(Kind::Nfs(nfs)) => {
            set_local_volume(&mut converted, [("type", "nfs"), ("device", &nfs.source), ("o", &nfs.options)]);
        }
        Some(Kind::Tmpfs(tmpfs)) => {
            let (size_bytes, mode) = (non_default(&to_signed(tmpfs.size_bytes)), tmpfs.mode.map(Into::into));
            converted.typ = Some(MountType::TMPFS);
            let owners = [("uid", tmpfs.uid), ("gid", tmpfs.gid)].into_iter().filter(|(_, id)| *id != 0);
            let owners = owners.map(|(name, id)| vec![name.to_owned(), id.to_string()]);
            let options = non_empty(tmpfs.exec.then(|| vec!["exec".to_owned()]).into_iter().chain(owners));
            converted.tmpfs_options = non_default(&docker::MountTmpfsOptions { size_bytes, mode, options });
        }
        None => {}
    }
    converted
}

/// Makes `mount` a volume of Docker's `local` driver with these options.
fn set_local_volume(mount: &mut docker::Mount, options: [(&str, &str); 3]) {
    let options = Some(options.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    let driver_config =
        Some(docker::MountVolumeOptionsDriverConfig { name: Some("local".to_owned()), options });
    mount.typ = Some(docker::MountType::VOLUME);
    mount.volume_options = Some(docker::MountVolumeOptions { driver_config, ..Default::default() });
}
