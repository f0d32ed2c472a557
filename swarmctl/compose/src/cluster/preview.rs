//! Derives a preview's services from the translated project, so that the preview cannot affect the original stack.
//!
//! The structs are destructured in full, so that each new option needs a decision here.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{
    ContainerSpec, FileKind, MountKind, Reach, RedirectTarget, Route, RouteRules, RouteTls, ServiceMode,
    ServiceSpec, SleepPolicy, SystemFields, TaskSpec,
};

use super::{Note, NoteSubject, Stack, StackService};
use crate::error::Error;
use crate::preview::{Preview, PreviewHosts, Replacement, dns_label};
use crate::project::Project;

/// Proxies that read these labels would send the original's requests to the preview's tasks.
const PROXY_LABEL_PREFIXES: [&str; 2] = ["traefik.", "caddy"];
/// A container works without these files of the node.
const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];
const MAX_ORIGINAL_TAG_BYTES: usize = 24;
const OVERRIDE_ADVICE: &str =
    "change it in a file that only previews use: swarmctl up -f compose.yaml -f preview.yaml --preview NAME";

/// The keys of one service that the preview changes, each with a note.
type Notes = Vec<(&'static str, String)>;

pub fn derive(stack: &mut Stack, project: &Project, preview: &Preview) -> Result<(), Error> {
    let Stack {
        project: _,
        stated_storage: _,
        tasks_at_other_count: _,
        services,
        notes,
        files,
        preview_images,
        inactive_services,
        warm_copies,
        // `Preview::detach_objects` has changed their definitions.
        networks: _,
        volumes: _,
        backups: _,
        // The client copies project paths to objects that are named after the preview's stack.
        project_paths: _,
        mount_sources: _,
    } = stack;
    *warm_copies = Default::default();
    notes.extend(preview.replacements.iter().filter_map(|it| replacement_note(project, it)));
    let nodes: BTreeMap<_, _> = project.entries("services").collect();
    let scheduled = remove_scheduled_jobs(services);
    // The managers reject a dependency on a service that the preview does not have, even an optional one.
    for member in services.values_mut() {
        member.spec.depends_on.retain(|name, it| it.required || !inactive_services.contains(name));
    }
    *preview_images = own_images(project, preview);
    for (name, node) in nodes {
        let mut changes = Notes::new();
        if scheduled.contains(name) {
            changes.push(("x-swarm.schedule", "scheduled jobs are not deployed in a preview".to_owned()));
        }
        let members = services.iter_mut().filter(|(key, it)| it.pre_start_of.as_ref().unwrap_or(key) == name);
        for (_, member) in members {
            use_own_image(member, preview_images);
            derive_service(&mut member.spec, preview, &mut changes)
                .map_err(|error| error.at(&node.position).under_key(name).under_key("services"))?;
        }
        notes.extend(changes.into_iter().map(|(key, text)| Note {
            position: node.position.clone(),
            key: format!("services.{name}.{key}"),
            text,
            subject: NoteSubject::Section(match scheduled.contains(name) {
                true => "services".to_owned(),
                false => format!("services.{name}"),
            }),
        }));
    }
    // A route may keep an external secret, because only the proxies read it.
    let mut mounted = services.values().flat_map(|it| &it.spec.task.container.files).map(|it| &it.file);
    match mounted.find(|file| !files.contains_key(&(file.kind, file.name.clone()))) {
        Some(external) => Err(external_file_error(project, external.kind, &external.name)),
        None => Ok(()),
    }
}

/// Returns `None` if no selected service uses the object.
fn replacement_note(project: &Project, replacement: &Replacement) -> Option<Note> {
    let Replacement { section, key, position, text } = replacement;
    project.application.get(section)?.get(key)?;
    let key = format!("{section}.{key}");
    let subject = NoteSubject::Section(key.clone());
    Some(Note { position: position.clone(), key, text: (*text).to_owned(), subject })
}

fn external_file_error(project: &Project, kind: FileKind, name: &str) -> Error {
    let section = format!("{kind}s");
    let declared = project.entries(&section).find(|(_, node)| node.text_of("name") == name);
    let key = declared.map_or(name, |(key, _)| key.as_str());
    let mut error = Error::new(format!("is external, but a preview cannot use the cluster's {kind} {name}"));
    error.position = declared.map(|(_, node)| node.position.clone());
    let advice = format!(
        "write `{section}: {{{key}: !override {{file: PATH}}}}` in a file that only previews use: swarmctl up -f \
         compose.yaml -f preview.yaml --preview NAME"
    );
    error.advice(advice).under_key(key).under_key(&section)
}

/// Removes the scheduled jobs, their `pre_start` steps and the dependencies on them. Returns the jobs' names.
fn remove_scheduled_jobs(services: &mut BTreeMap<String, StackService>) -> BTreeSet<String> {
    let jobs: BTreeMap<_, _> = services.extract_if(.., |_, member| member.spec.schedule.is_some()).collect();
    services.retain(|_, member| member.pre_start_of.as_ref().is_none_or(|name| !jobs.contains_key(name)));
    for member in services.values_mut() {
        member.spec.depends_on.retain(|name, _| jobs.values().all(|job| job.spec.name != *name));
    }
    jobs.into_keys().collect()
}

/// Maps each tag that the project builds to the preview's tag for that image.
fn own_images(project: &Project, preview: &Preview) -> BTreeMap<String, String> {
    let (mut images, stack) = (BTreeMap::new(), preview.stack());
    for (name, node) in project.entries("services").chain(&project.unselected_services) {
        let Some(build) = node.get("build") else { continue };
        let names = match node.text_of("image") {
            "" => vec![format!("{}-{name}", preview.of), format!("{stack}-{name}")],
            image => vec![image.to_owned()],
        };
        let own = own_tag(short_image_name(&names[0]), &stack);
        for tag in names.iter().map(String::as_str).chain(build.texts_of("tags")) {
            images.entry(short_image_name(tag).to_owned()).or_insert_with(|| own.clone());
        }
    }
    images
}

/// Keeps the repository, because it selects the build node and with it the build cache.
fn own_tag(image: &str, stack: &str) -> String {
    let image = image.split('@').next().unwrap_or(image);
    match image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
        Some((repository, tag)) => {
            format!("{repository}:{stack}--{}", dns_label(tag, MAX_ORIGINAL_TAG_BYTES))
        }
        None => format!("{image}:{stack}"),
    }
}

/// Removes Docker Hub's prefix and the default tag.
pub fn short_image_name(image: &str) -> &str {
    let prefixes = ["index.docker.io/", "docker.io/", "library/"];
    let image = prefixes.iter().fold(image, |image, prefix| image.strip_prefix(prefix).unwrap_or(image));
    image.strip_suffix(":latest").unwrap_or(image)
}

fn use_own_image(member: &mut StackService, images: &BTreeMap<String, String>) {
    let StackService { spec, build, pre_start_of: _ } = member;
    let image = &mut spec.task.container.image.name;
    let Some(own) = images.get(short_image_name(image)) else { return };
    image.clone_from(own);
    if let Some(build) = build {
        build.tags.clear();
    }
}

fn derive_service(spec: &mut ServiceSpec, preview: &Preview, notes: &mut Notes) -> Result<(), Error> {
    #[rustfmt::skip]
    let ServiceSpec {
        labels, mode, ports, routes, sleep, autoscale, canary, replace_outliers, on_node_loss,
        task: TaskSpec { container, limits: _, reservations: _, restart: _, placement: _, force_update: _ },
        // `remove_scheduled_jobs` has removed the services with a schedule.
        schedule: _,
        name: _, update: _, rollback: _, follow_tag: _, endpoint_mode: _, session_affinity: _, depends_on: _,
        stopped: _, readiness: _, docker_as_sent: _, exposed_ports: _,
    } = spec;
    derive_container(container, &preview.hosts, notes)?;
    if remove_proxy_labels(labels) | remove_proxy_labels(&mut container.labels) {
        let text = "labels for Traefik and Caddy are off in a preview, which only x-swarm.routes can serve";
        notes.push(("labels", text.to_owned()));
    }
    labels.insert(swarm_model::Stack::LABEL.to_owned(), preview.stack());
    labels.set_preview(Some(&preview.name));
    *mode = match *mode {
        ServiceMode::Replicated { replicas } => ServiceMode::Replicated { replicas: replicas.min(1) },
        ServiceMode::Global => ServiceMode::Replicated { replicas: 1 },
        ServiceMode::GlobalJob => ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 },
        ServiceMode::ReplicatedJob { completions, max_concurrent } => {
            ServiceMode::ReplicatedJob { completions, max_concurrent }
        }
    };
    (*autoscale, *canary, *replace_outliers, *on_node_loss) = (None, None, None, None);
    if !std::mem::take(ports).is_empty() {
        notes.push(("ports", "published ports are off in a preview; use swarmctl port-forward".to_owned()));
    }
    routes.iter_mut().try_for_each(|route| derive_route(route, &preview.hosts, notes))?;
    let can_wake = routes.iter().any(Route::has_backends) && !preview.sleep_after.is_zero();
    *sleep = can_wake.then_some(SleepPolicy { after: preview.sleep_after, whole_stack: true });
    Ok(())
}

/// Returns whether there were any.
fn remove_proxy_labels(labels: &mut BTreeMap<String, String>) -> bool {
    let count = labels.len();
    labels.retain(|key, _| !PROXY_LABEL_PREFIXES.iter().any(|it| key.to_ascii_lowercase().starts_with(it)));
    labels.len() < count
}

fn derive_container(
    container: &mut ContainerSpec,
    own: &PreviewHosts,
    notes: &mut Notes,
) -> Result<(), Error> {
    let node_access = container.reach().into_iter().find_map(|reach| match reach {
        Reach::Privileged => Some("privileged mode"),
        Reach::NodeNetwork => Some("the node's network"),
        Reach::NodeNamespace => Some("a namespace of the node"),
        Reach::NodeDevices => Some("the node's devices"),
        Reach::Mounts => container.mounts_docker_socket().then_some("the Docker socket"),
        // This module derives these for the preview.
        Reach::Image | Reach::Identity | Reach::Files => None,
        // These name only objects of the preview's stack, or are subject to the caller's role as in any stack.
        Reach::Networks | Reach::PrimaryService | Reach::Container => None,
    });
    if let Some(access) = node_access {
        return Err(unsupported_error(access));
    }
    let ContainerSpec { mounts, chosen_addresses, env, hosts, docker_api, docker_api_node_scope, .. } =
        container;
    (*docker_api, *docker_api_node_scope) = (None, false);
    for mount in std::mem::take(mounts) {
        match &mount.kind {
            MountKind::Bind { source, .. } if TIME_ZONE_FILES.contains(&source.as_str()) => {
                notes.push(("volumes", "a preview does not mount the node's time zone; set TZ".to_owned()));
            }
            MountKind::Bind { source, .. } | MountKind::Nfs { source, .. } => {
                return Err(unsupported_error(&format!("the host path {source}")));
            }
            MountKind::Volume { .. } | MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => {
                mounts.push(mount);
            }
        }
    }
    if !std::mem::take(chosen_addresses).is_empty() {
        notes.push(("networks", "fixed addresses are off in a preview".to_owned()));
    }
    if !hosts.is_empty() {
        notes.push(("extra_hosts", "the preview reaches the same addresses as the original".to_owned()));
    }
    for (name, value) in env.iter().filter_map(|variable| variable.split_once('=')) {
        let mut words = value.split(|letter: char| !letter.is_ascii_alphanumeric() && !".-".contains(letter));
        if let Some(host) = words.find(|word| word.contains('.') && own.replacement(word).is_some()) {
            let text = format!("{name} names the original's host {host}; use ${{SWARM_PREVIEW_URL:-…}}");
            notes.push(("environment", text));
        }
    }
    Ok(())
}

fn unsupported_error(access: &str) -> Error {
    Error::new(format!("uses {access}, through which a preview could affect other stacks"))
        .advice(OVERRIDE_ADVICE)
}

fn derive_route(route: &mut Route, hosts: &PreviewHosts, notes: &mut Notes) -> Result<(), Error> {
    let Route { host, tls, rules, path: _, port: _, strip_path: _, h2c: _, timeout: _, max_body_bytes: _ } =
        route;
    #[rustfmt::skip]
    let RouteRules {
        redirect, redirect_paths, cors, share_with,
        // A preview is as protected as the original.
        allow: _, basic_auth: _, forward_auth: _, rate_limit: _,
        request_headers: _, response_headers: _, hsts: _, redirect_status: _, trailing_slash: _, add_prefix: _,
        compress: _, sticky: _, backend_tls: _, retry: _,
    } = rules;
    if matches!(tls, RouteTls::Secret(_)) && !hosts.is_chosen(host) {
        *tls = RouteTls::Auto;
        notes.push(("x-swarm.routes", "the preview gets an automatic certificate instead".to_owned()));
    }
    match hosts.replacement(host) {
        Some(own) => {
            if host.starts_with('*') {
                notes.push(("x-swarm.routes", format!("the preview serves only {own} in place of {host}")));
            }
            host.clone_from(own);
        }
        None if hosts.is_own(host) => {}
        None => {
            return Err(Error::new(format!("has the route host {host}, which all previews would share"))
                .advice("write the original's host, or a host that contains ${SWARM_PREVIEW}"));
        }
    }
    share_with.clear();
    let origins = cors.iter_mut().flat_map(|cors| &mut cors.origins);
    for url in redirect.iter_mut().chain(redirect_paths.values_mut()).chain(origins) {
        let RedirectTarget { scheme, authority, path: _ } = RedirectTarget::split(url);
        let original = authority.and_then(|it| it.split(':').next()).unwrap_or_default();
        if let Some(own) = hosts.replacement(&original.to_ascii_lowercase()) {
            let start = scheme.map_or(0, |scheme| scheme.len() + "://".len());
            let range = start..start + original.len();
            url.replace_range(range, own);
        }
    }
    Ok(())
}
