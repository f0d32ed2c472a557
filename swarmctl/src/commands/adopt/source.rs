//! Gathers what the plan depends on: Docker's objects, the Compose files and the cluster's objects.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;

use swarm_compose::Project;
use swarm_compose::cluster::Stack;
use swarm_model::{AdoptionPhase, FileKind, FileTarget, VolumeHostPath};
use swarm_proto::v1;
use swarm_proto::v1::inspect_docker_request::SecretInContainer;
use tempfile::NamedTempFile;

use super::compose_file;
use super::inventory::{Inventory, entries, items, text};
use crate::cli::{AdoptArgs, DockerFacts, ProjectArgs, ProjectFiles, StackSpecArgs};
use crate::commands::stack::removal::has_compose_files;
use crate::connection::client::Client;
use crate::deploy::seed_volumes::{self, Volumes};
use crate::deploy::{project, project_paths, request};
use crate::failure::{Failure, Result};

pub struct Source {
    pub docker: Inventory,
    pub stack: Stack,
    pub stack_args: StackSpecArgs,
    pub file: String,
    /// The settings of Docker that a written file lacks.
    pub omitted: Vec<String>,
    pub cluster: ClusterObjects,
}

pub struct ClusterObjects {
    pub has_stack: bool,
    pub nodes: Vec<v1::Node>,
    pub volumes: Volumes,
    /// The volumes that came with other projects, with their nodes and their names in Docker.
    pub adopted_volumes: BTreeSet<(String, swarm_model::NodeId, String)>,
    pub networks: BTreeSet<String>,
    pub files: BTreeSet<(FileKind, String)>,
}

impl ClusterObjects {
    async fn read(client: &Client, name: &str) -> Result<Self> {
        let mut files = BTreeSet::new();
        for kind in [FileKind::Secret, FileKind::Config] {
            let listed =
                client.files().list(v1::ListFilesRequest { kind: v1::FileKind::from(kind).into() }).await?;
            files.extend(listed.into_inner().files.into_iter().map(|it| (kind, it.name)));
        }
        let mut adoptions = super::list(client).await?;
        adoptions.retain(|it| it.1.phase == AdoptionPhase::Adopted);
        let networks = client.networks().list(v1::ListNetworksRequest {}).await?.into_inner().networks;
        Ok(Self {
            has_stack: client
                .list_stacks()
                .await?
                .iter()
                .any(|it| it.name == name && it.state() != v1::stack::State::Removing),
            nodes: client.list_nodes().await?,
            volumes: seed_volumes::list_volumes(client).await?,
            adopted_volumes: adoptions
                .iter()
                .flat_map(|it| &it.1.plan.engines)
                .flat_map(|engine| {
                    engine.volumes.iter().map(|(name, it)| (name.clone(), engine.node, it.clone()))
                })
                .collect(),
            networks: networks.into_iter().map(|it| it.name).collect(),
            files,
        })
    }
}

impl Source {
    pub async fn read(client: &Client, name: &str, args: &AdoptArgs) -> Result<Self> {
        let mut request = v1::InspectDockerRequest { project: name.to_owned(), ..Default::default() };
        let docker = Inventory::read(client, request.clone(), args.node.as_deref()).await?;
        let (mut selection, mut omitted, mut draft) = (args.project.clone(), Vec::new(), None);
        if !select_files(&docker, &mut selection)? {
            let content = compose_file::describe(&docker, &mut omitted)?;
            selection.file = vec![write_file(name, &content, args.dry_run.then_some(&mut draft))?];
        }
        let project = open_with_profiles(&docker, &mut selection)?;
        let mut stack_args = StackSpecArgs {
            project: selection,
            project_files: Some(ProjectFiles::Auto),
            ..Default::default()
        };
        stack_args.up.adopted = Some(DockerFacts { binds: bind_sources(&docker), ..DockerFacts::default() });
        let cluster = ClusterObjects::read(client, name).await?;
        let (mut stack, _) =
            project_paths::translate(client, &project, &mut Volumes::new(), &stack_args).await?;
        stack_args.scale = replica_counts(&docker, &stack);
        request::scale(&mut stack, &stack_args.scale)?;
        let declared = stack.services.iter().filter_map(|(name, member)| {
            let paths = entries(&docker.current(name).first()?.image()["Config"]["Volumes"]);
            Some((member.spec.name.clone(), paths.map(|it| it.0.clone()).collect()))
        });
        stack.resolve_volumes(&declared.collect(), &BTreeSet::new()).map_err(project::to_failure)?;
        for (service, member) in &stack.services {
            let container = &member.spec.task.container;
            request.volumes.extend(container.volumes().map(str::to_owned));
            request.images.push(container.image.name.clone());
            request.secrets.extend(container.files.iter().filter_map(|it| locate_file(&docker, service, it)));
        }
        let docker = Inventory::read(client, request, args.node.as_deref()).await?;
        let file =
            if draft.is_some() { "a file written from what Docker runs".to_owned() } else { project.file };
        Ok(Self { docker, stack, stack_args, file, omitted, cluster })
    }
}

/// Prefers the files that Compose has recorded to those in this directory. Returns false if neither are found.
fn select_files(docker: &Inventory, args: &mut ProjectArgs) -> Result<bool> {
    if !args.file.is_empty() {
        return Ok(true);
    }
    let newest = docker.containers().filter(|it| !it.is_one_off()).max_by_key(|it| text(&it.json["Created"]));
    let recorded = |key: &str| {
        let paths = newest.map_or("", |it| it.label(&format!("com.docker.compose.project.{key}"))).split(',');
        paths
            .map(|it| (it.starts_with('/') && Path::new(it).exists()).then(|| it.to_owned()))
            .collect::<Option<Vec<_>>>()
    };
    if let Some(files) = recorded("config_files").filter(|_| args.project_directory.is_none()) {
        (args.file, args.project_directory) = (files, recorded("working_dir").and_then(|mut it| it.pop()));
        if args.env_file.is_empty() {
            args.env_file = recorded("environment_file").unwrap_or_default();
        }
        return Ok(true);
    }
    let (services, written) = (docker.service_names(), format!("{}.compose.yaml", docker.name));
    if Path::new(&written).exists() {
        args.file = vec![written];
        return Ok(true);
    }
    if has_compose_files(args)? {
        let here = project::open(&ProjectArgs { project_name: None, ..args.clone() })?;
        let names = BTreeSet::from_iter(here.entries("services").map(|it| it.0.as_str()));
        return Ok(here.project_name == docker.name
            || services.is_empty()
            || services == names && !here.has_explicit_name);
    }
    if services.is_empty() {
        return Err(not_found(docker));
    }
    Ok(false)
}

pub fn not_found(docker: &Inventory) -> Failure {
    let hosts = Vec::from_iter(docker.engines.iter().map(|it| it.host.as_str())).join(", ");
    let failure = Failure::failed(format!("project or stack {} not found in Docker on {hosts}", docker.name));
    let failure = if docker.errors.is_empty() { failure } else { failure.cause(docker.errors.join("; ")) };
    failure.hint("for the names, run docker compose ls --all, or docker stack ls; a Swarm needs a manager in the cluster")
}

/// Only the user can read the file, because its variables may be passwords. A `draft` is deleted when it is dropped.
fn write_file(name: &str, content: &str, draft: Option<&mut Option<NamedTempFile>>) -> Result<String> {
    let mut file = if draft.is_some() { NamedTempFile::new()? } else { NamedTempFile::new_in(".")? };
    file.write_all(content.as_bytes())?;
    if let Some(draft) = draft {
        return Ok(draft.insert(file).path().display().to_string());
    }
    let path =
        if has_compose_files(&ProjectArgs { project_name: Some(name.to_owned()), ..Default::default() })? {
            format!("{name}.compose.yaml")
        } else {
            "compose.yaml".to_owned()
        };
    file.persist_noclobber(&path).map_err(|it| Failure::failed(format!("cannot write {path}: {it}")))?;
    eprintln!("wrote {path} from what Docker runs");
    Ok(path)
}

/// Activates the profiles of the services that Docker runs. A stopped one may be a tool, e.g. for a restore.
fn open_with_profiles(docker: &Inventory, args: &mut ProjectArgs) -> Result<Project> {
    let project = project::open(args)?;
    let running =
        docker.service_names().into_iter().filter(|it| docker.current(it).iter().any(|it| it.is_running()));
    let disabled = running.filter_map(|it| project.disabled_services.get(it));
    args.profile = disabled.filter_map(|it| it.texts_of("profiles").next()).map(str::to_owned).collect();
    args.profile.extend(project.active_profiles);
    project::open(args)
}

/// Leaves out the services that are on several nodes.
fn bind_sources(docker: &Inventory) -> BTreeMap<(String, String), VolumeHostPath> {
    let mut binds = BTreeMap::new();
    for service in docker.service_names() {
        let containers = docker.current(service);
        let is_global =
            docker.swarm_services().get(service).is_some_and(|it| it["Spec"]["Mode"]["Global"].is_object());
        let first = containers
            .first()
            .filter(|first| !is_global && containers.iter().all(|it| it.engine.id == first.engine.id));
        let Some(first) = first else { continue };
        for mount in first.mounts().iter().filter(|it| it["Type"] == "bind") {
            let path = text(&mount["Source"]).to_owned();
            let source = VolumeHostPath {
                node: first.engine.id,
                is_file: first.engine.facts.files.contains(&path),
                path,
            };
            // Docker drops the slash that a file may have at the end of a target.
            for end in ["", "/"] {
                binds.insert(
                    (service.to_owned(), format!("{}{end}", text(&mount["Destination"]))),
                    source.clone(),
                );
            }
        }
    }
    binds
}

/// Returns Docker's replica counts, where they differ from the files'.
fn replica_counts(docker: &Inventory, stack: &Stack) -> Vec<(String, String)> {
    let services = docker.swarm_services();
    let counts = stack.services.iter().filter_map(|(name, member)| {
        let count = match services.get(name.as_str()) {
            Some(service) => service["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64()?,
            None => docker.current(name).iter().filter(|it| it.is_running()).count() as u64,
        };
        (count > 0 && count != u64::from(member.spec.mode.slot_count()?))
            .then(|| (name.clone(), count.to_string()))
    });
    counts.collect()
}

/// Returns where a running container has a secret or config.
fn locate_file(docker: &Inventory, service: &str, usage: &swarm_model::FileUse) -> Option<SecretInContainer> {
    let (kind, name) = (usage.file.kind, &usage.file.name);
    let container = docker.current(service).into_iter().find(|it| it.is_running())?;
    let path = match (docker.swarm_services().get(service), &usage.target) {
        (Some(it), _) => {
            let secrets = items(&it["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"]);
            text(
                &secrets.iter().find(|it| kind == FileKind::Secret && it["SecretName"] == *name)?["File"]["Name"],
            )
        }
        (None, FileTarget::Path { path, .. }) => path,
        (None, _) => return None,
    };
    let path = Path::new(if kind == FileKind::Secret { "/run/secrets" } else { "/" })
        .join(path)
        .display()
        .to_string();
    Some(SecretInContainer {
        name: format!("{kind} {name}"),
        container_id: text(&container.json["Id"]).to_owned(),
        path,
    })
}
