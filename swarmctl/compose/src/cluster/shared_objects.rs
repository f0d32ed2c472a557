//! Translates the top-level networks, volumes, secrets and configs.

use std::collections::BTreeMap;
use std::str::FromStr;

use swarm_model::{FileKind, LocalVolume, MountKind, NetworkSpec, SystemFields};

use super::draft::{read_pairs, text};
use super::key_support::{
    KeyRule, apply, approximated, no_op, only_values, rejected, supported, with_details,
};
use super::{Content, File, Note, NoteSubject, Stack, Volume};
use crate::error::Error;
use crate::project::Project;
use crate::yaml_node::{Node, Value};

/// Maps the names in the Compose files to the cluster's objects.
#[derive(Clone, Default)]
pub struct SharedObjects {
    pub project: String,
    pub networks: BTreeMap<String, String>,
    pub volumes: BTreeMap<String, LocalVolume>,
    pub secrets: BTreeMap<String, String>,
    pub configs: BTreeMap<String, String>,
    /// Maps each `container_name` to the name of its service.
    pub containers: BTreeMap<String, String>,
    /// The result of [`Project::service_names`].
    pub service_names: BTreeMap<String, String>,
}

const MTU_OPTION: &str = "com.docker.network.driver.mtu";
const ENCRYPTED_OPTION: &str = "encrypted";

#[rustfmt::skip]
pub static NETWORK_RULES: &[KeyRule<NetworkSpec>] = &[
    supported("name", |it, node| { it.name = text(node); Ok(()) }),
    no_op("external"),
    with_details("both drivers create an overlay network that spans all nodes", only_values("driver", &["overlay", "bridge"], |_, _| Ok(()))),
    approximated("driver_opts", "only the MTU and encryption options are applied; other options are ignored", |it, node| {
        it.mtu = node.text_of(MTU_OPTION).parse().ok();
        // As in Docker, the option enables encryption even without a value.
        it.encrypted = node.get(ENCRYPTED_OPTION).is_some() && node.text_of(ENCRYPTED_OPTION) != "false";
        Ok(node.map().is_some_and(|options| options.keys().any(|name| ![MTU_OPTION, ENCRYPTED_OPTION].contains(&name.as_str()))))
    }),
    supported("internal", |it, node| { it.internal = node.value == Value::Bool(true); Ok(()) }),
    supported("attachable", |it, node| { it.attachable = node.value == Value::Bool(true); Ok(()) }),
    supported("labels", |it, node| { it.labels = read_pairs(node); Ok(()) }),
    no_op("enable_ipv4"),
    supported("enable_ipv6", |it, node| { it.ipv6 = node.value == Value::Bool(true); Ok(()) }),
    no_op("ipam.driver"),
    rejected("ipam.options", "the built-in IPAM driver has no options", "remove this key"),
    approximated("ipam.config.*.ip_range", "ignored; addresses are assigned from the whole subnet, excluding static addresses", |_, _| Ok(true)),
    rejected("ipam.config.*.aux_addresses", "the cluster assigns addresses automatically", "remove this key"),
    with_details("at most one IPv4 subnet and one IPv6 subnet", supported("ipam.config", |it, node| node.list().iter().try_for_each(|pool| add_ipam_pool(it, pool)))),
];

#[rustfmt::skip]
pub static VOLUME_RULES: &[KeyRule<VolumeDraft>] = &[
    no_op("name"),
    no_op("external"),
    supported("labels", |it, node| { it.volume.labels = read_pairs(node); Ok(()) }),
    only_values("driver", &["local"], |_, _| Ok(())),
    with_details("NFS mounts and bind mounts of node directories are supported; other options cause a note", supported("driver_opts", apply_driver_options)),
];

#[rustfmt::skip]
pub static FILE_RULES: &[KeyRule<File>] = &[
    no_op("name"),
    no_op("external"),
    supported("file", |it, node| { it.content = Content::Path(text(node)); Ok(()) }),
    supported("content", |it, node| { it.content = Content::Text(text(node)); Ok(()) }),
    no_op("environment"),
    supported("labels", |it, node| { it.labels = read_pairs(node); Ok(()) }),
    only_values("template_driver", &["golang"], |it, node| { it.is_template = node.text() == Some("golang"); Ok(()) }),
    rejected("driver", "external secret drivers are unavailable", "use `file:` or `environment:` instead"),
    rejected("driver_opts", "external secret drivers are unavailable", "use `file:` or `environment:` instead"),
];

/// A top-level volume during translation. `kind` is set for an NFS or bind mount, which needs no cluster volume.
#[derive(Default)]
pub struct VolumeDraft {
    volume: Volume,
    kind: Option<LocalVolume>,
    has_ignored_options: bool,
}

pub fn read(project: &Project, stack: &mut Stack) -> Result<SharedObjects, Error> {
    let containers =
        project.entries("services").map(|(name, it)| (it.text_of("container_name").to_owned(), name.clone()));
    let mut shared = SharedObjects {
        project: project.project_name.clone(),
        containers: containers.collect(),
        service_names: project.service_names(),
        ..SharedObjects::default()
    };
    for (key, node) in project.entries("networks") {
        let mut network = NetworkSpec::default();
        let path = format!("networks.{key}");
        apply(NETWORK_RULES, node, &mut network, &path, &mut stack.notes)
            .map_err(|error| error.under_key(key).under_key("networks"))?;
        shared.networks.insert(key.clone(), network.name.clone());
        if !node.is_true("external") {
            stack.networks.push(network);
        }
    }
    for (key, node) in project.entries("volumes") {
        let mut draft = VolumeDraft::default();
        let path = format!("volumes.{key}");
        apply(VOLUME_RULES, node, &mut draft, &path, &mut stack.notes)
            .map_err(|error| error.under_key(key).under_key("volumes"))?;
        if let Some(options) = node.get("driver_opts").filter(|_| draft.has_ignored_options) {
            stack.notes.push(Note {
                position: options.position.clone(),
                key: format!("{path}.driver_opts"),
                text: "only `type`, `device` and `o` of an NFS or bind mount are applied".to_owned(),
                subject: NoteSubject::Section(path),
            });
        }
        let name = node.text_of("name").to_owned();
        // The nodes create the volumes of a templated name, one for each replica.
        let is_stack_volume = draft.kind.is_none() && !node.is_true("external") && !name.contains("{{");
        let kind = draft
            .kind
            .unwrap_or_else(|| LocalVolume { kind: MountKind::volume(name.clone()), read_only: false });
        shared.volumes.insert(key.clone(), kind);
        if is_stack_volume {
            stack.volumes.insert(name, draft.volume);
        }
    }
    shared.secrets = read_files(project, FileKind::Secret, "secrets", stack)?;
    shared.configs = read_files(project, FileKind::Config, "configs", stack)?;
    Ok(shared)
}

fn read_files(
    project: &Project,
    kind: FileKind,
    key: &str,
    stack: &mut Stack,
) -> Result<BTreeMap<String, String>, Error> {
    let mut names = BTreeMap::new();
    for (name, node) in project.entries(key) {
        let within = |error: Error| error.under_key(name).under_key(key);
        let value = node.text_of("#value").to_owned();
        let content = Content::Text(value);
        let mut file = File { labels: BTreeMap::new(), is_template: false, content };
        apply(FILE_RULES, node, &mut file, &format!("{key}.{name}"), &mut stack.notes).map_err(within)?;
        if let Some(output) = project.secret_outputs.get(name).filter(|_| kind == FileKind::Secret) {
            file.content = Content::CommandOutput(output.clone());
            file.labels.set_from_command(true);
        } else if let Some(variable) = node.get("environment").filter(|_| node.get("#value").is_none()) {
            let variable = text(variable);
            let error = node.error(format!("requires a value for the variable {variable}"));
            return Err(within(error.advice(format!("set {variable} in .env or in the environment"))));
        }
        let cluster_name = node.text_of("name").to_owned();
        names.insert(name.clone(), cluster_name.clone());
        if !node.is_true("external") {
            stack.files.insert((kind, cluster_name), file);
        }
    }
    Ok(names)
}

fn add_ipam_pool(network: &mut NetworkSpec, pool: &Node) -> Result<(), Error> {
    let is_ipv6 = pool.text_of("subnet").contains(':');
    let is_taken = if is_ipv6 { network.ipv6_subnet.is_some() } else { network.subnet.is_some() };
    if is_taken {
        return Err(pool
            .error("has too many subnets")
            .advice("use at most one IPv4 subnet and one IPv6 subnet"));
    }
    if !is_ipv6 {
        network.subnet = parse_pool_address(pool, "subnet", "10.9.0.0/16")?;
        network.gateway = parse_pool_address(pool, "gateway", "10.9.0.1")?;
        return Ok(());
    }
    if !pool.text_of("gateway").is_empty() {
        return Err(pool
            .error("sets an IPv6 gateway, which the cluster assigns automatically")
            .advice("remove `gateway`"));
    }
    network.ipv6 = true;
    network.ipv6_subnet = parse_pool_address(pool, "subnet", "fd12:3456:789a:1::/64")?;
    Ok(())
}

fn parse_pool_address<T: FromStr>(pool: &Node, key: &str, example: &str) -> Result<Option<T>, Error> {
    match pool.text_of(key) {
        "" => Ok(None),
        value => value.parse().map(Some).map_err(|_| {
            let error = pool
                .error(format!("has the invalid value {value:?}"))
                .advice(format!("use a value such as {example}"));
            error.under_key(key)
        }),
    }
}

/// Converts the `driver_opts` of the `local` driver, which are arguments of `mount`, to an NFS or bind mount.
fn apply_driver_options(it: &mut VolumeDraft, node: &Node) -> Result<(), Error> {
    let mut options = read_pairs(node);
    let count = options.len();
    // Without a type and a device, nothing is mounted that flags could apply to.
    let is_mount = ["type", "device"].iter().any(|key| !node.text_of(key).is_empty());
    options.retain(|key, _| is_mount && LocalVolume::KEYS.contains(&key.as_str()));
    it.kind = LocalVolume::parse(&options).map_err(|reason| node.error(format!("is invalid: {reason}")))?;
    it.has_ignored_options = options.len() < count;
    Ok(())
}
