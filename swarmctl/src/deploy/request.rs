//! Builds the deployment request: the stack's spec, including the contents of its secrets and configs.

mod data_loss;
pub mod dry_run;
mod empty_volumes;

pub use dry_run::dry_run;

use std::collections::BTreeMap;
use std::fs::File;

use swarm_compose::cluster::{self, Content};
use swarm_compose::{key_text, text_file};
use swarm_model::{FileKind, NetworkSpec, ServiceMode};
use swarm_proto::v1;

use crate::cli::Pull;
use crate::failure::{Failure, Result};

/// The read limit, above the maximum size of a secret or config. The managers enforce the exact limit.
const MAX_FILE_BYTES: usize = 2 << 20;
/// The size limit of all secrets and configs together, because they share one message with the services.
const MAX_TOTAL_BYTES: usize = 12 << 20;

fn stack_spec(name: &str, stack: &cluster::Stack, pull: Pull) -> Result<v1::StackSpec> {
    let volume = |(name, volume): (&String, &cluster::Volume)| v1::CreateVolumeRequest {
        name: name.clone(),
        labels: volume.labels.clone(),
        scope: volume_scope(stack, name) as i32,
        warm_copies: stack.warm_copies(name).map_or(0, |it| it.0),
        max_lag: stack.warm_copies(name).and_then(|it| it.1.as_micros().try_into().ok()),
        directory: volume.host_path.as_ref().map(Into::into),
        driver_options: [].into(),
    };
    let file = |((kind, name), file): (&(FileKind, String), &cluster::File)| {
        Ok(v1::CreateFileRequest {
            kind: v1::FileKind::from(*kind) as i32,
            name: name.clone(),
            labels: file.labels.clone(),
            content: read_content(&format!("{kind} {name}"), &file.content)?.into(),
            is_template: file.is_template,
        })
    };
    let files: Vec<_> = stack.files.iter().map(file).collect::<Result<_>>()?;
    let total: usize = files.iter().map(|file| file.content.len()).sum();
    if total > MAX_TOTAL_BYTES {
        let what = format!(
            "the secrets, configs and uploaded files of stack {name} are too large: {} MiB in total",
            total >> 20
        );
        return Err(Failure::failed(what)
            .cause(format!("a deployment can upload at most {} MiB", MAX_TOTAL_BYTES >> 20))
            .hint(
                "copy large files into an image with `build:`, or mount their directory read-write \
                 so that it becomes a volume",
            ));
    }
    let service = |member: &cluster::StackService| {
        let mut spec = v1::ServiceSpec::from(&member.spec);
        if let Some(image) = spec.task.as_mut().and_then(|task| task.container.as_mut()?.image.as_mut()) {
            image.no_resolve = pull == Pull::Never || image.name.contains('@');
        }
        spec
    };
    Ok(v1::StackSpec {
        project: Some((&stack.project).into()),
        name: name.to_owned(),
        services: stack.services.values().map(service).collect(),
        networks: stack.networks.iter().map(network_request).collect(),
        volumes: stack.volumes.iter().map(volume).collect(),
        files,
        backups: stack.backup_schedules().map(|(name, schedule)| (name.clone(), schedule.into())).collect(),
        preview: None,
    })
}

/// Returns a warning for each password file of a route in which a stray character locks a user out.
fn password_file_warnings(stack: &cluster::Stack, files: &[v1::CreateFileRequest]) -> Vec<String> {
    let mut warnings = Vec::new();
    for name in stack.services.values().flat_map(|member| member.spec.password_secrets()) {
        let file = files.iter().find(|file| file.kind() == v1::FileKind::Secret && file.name == *name);
        if let Some(stray) = file.and_then(|file| key_text::describe_stray_in_htpasswd(&file.content)) {
            warnings.push(format!(
                "secret {name} is a route's password file, but {stray}, so that user cannot log in"
            ));
        }
    }
    warnings
}

/// Returns the volume's scope: per node if only global services mount the volume, otherwise single.
fn volume_scope(stack: &cluster::Stack, volume: &str) -> v1::VolumeScope {
    if stack.is_per_node(volume) { v1::VolumeScope::PerNode } else { v1::VolumeScope::Single }
}

fn read_content(what: &str, content: &Content) -> Result<Vec<u8>> {
    let path = match content {
        Content::Text(text) => return Ok(text.clone().into_bytes()),
        Content::CommandOutput(output) => return Ok(output.clone()),
        Content::Path(path) => path,
    };
    File::open(path)
        .and_then(|file| text_file::read_bytes(file, MAX_FILE_BYTES))
        .map_err(|error| Failure::failed(format!("{what}: cannot read {path}")).cause(error.to_string()))
}

fn network_request(network: &NetworkSpec) -> v1::CreateNetworkRequest {
    fn string_or_empty(value: Option<impl ToString>) -> String {
        value.map(|value| value.to_string()).unwrap_or_default()
    }
    v1::CreateNetworkRequest {
        name: network.name.clone(),
        labels: network.labels.clone(),
        subnet: string_or_empty(network.subnet),
        gateway: string_or_empty(network.gateway),
        mtu: network.mtu.unwrap_or(0).into(),
        internal: network.internal,
        attachable: network.attachable,
        ipv6: network.ipv6,
        ipv6_subnet: string_or_empty(network.ipv6_subnet),
        encrypted: network.encrypted,
        docker_as_sent: String::new(),
    }
}

/// Applies `--scale`, which overrides the replica counts in the Compose files.
pub fn scale(stack: &mut cluster::Stack, counts: &[(String, String)]) -> Result<()> {
    let available = stack.services.keys().cloned().collect::<Vec<_>>().join(", ");
    let mut overrides = BTreeMap::new();
    for (name, count) in counts {
        let replicas: u32 = count.parse().map_err(|_| {
            Failure::usage(format!("invalid --scale {name}={count}: {count:?} is not a non-negative integer"))
        })?;
        overrides.insert(name, replicas);
    }
    for (name, count) in overrides {
        let Some(member) = stack.services.get_mut(name) else {
            return Err(Failure::usage(format!("--scale: service {name:?} not found"))
                .hint(format!("available services: {available}")));
        };
        match &mut member.spec.mode {
            ServiceMode::Replicated { replicas } => *replicas = count,
            ServiceMode::ReplicatedJob { completions, .. } => *completions = count,
            mode @ (ServiceMode::Global | ServiceMode::GlobalJob) => {
                let what = format!(
                    "--scale cannot be used with {name}: a {} service runs one task per eligible node",
                    mode.name()
                );
                return Err(Failure::usage(what));
            }
        }
    }
    Ok(())
}
