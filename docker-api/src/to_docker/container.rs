//! Containers, as `docker ps` and `docker inspect` show them. `image` supplies the defaults of the spec.

pub mod run;

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;

use bollard_stubs::models as docker;
use serde_json::{Value, json};
use swarm_client::ContainerState;
use swarm_model::SystemFields;
use swarm_model::embed_in_ipv6;
use swarm_proto::v1;

use self::run::{GATEWAY_MAC, fill_defaults};
use super::str_or_empty;
use super::{
    BRIDGE_NETWORK, Catalog, familiar_name, format_time, mount, non_default, now_micros, to_seconds,
};
use crate::container::Container;

pub const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// Returns the container's own spec. A task may run an older revision of its service, and has no record of spellings.
pub fn own_spec(container: &Container) -> v1::ServiceSpec {
    let service = container.service.spec.as_ref();
    if container.is_standalone() {
        return service.cloned().unwrap_or_default();
    }
    let mut task = v1::TaskSpec::clone(&container.spec);
    if let Some(primary) = container.task.as_ref().and_then(|task| non_default(&task.network_of)) {
        task.container.get_or_insert_default().network_of = primary;
    }
    let mut labels = std::collections::BTreeMap::new();
    labels.set_bridge(service.and_then(|it| it.labels.bridge()));
    v1::ServiceSpec {
        labels,
        task: Some(task),
        ports: container.service.ports.clone(),
        exposed_ports: service.map(|spec| spec.exposed_ports.clone()).unwrap_or_default(),
        ..Default::default()
    }
}

pub fn summary(
    container: &Container,
    image: &docker::ImageConfig,
    catalog: &Catalog,
) -> docker::ContainerSummary {
    let (entrypoint, args) = effective_command(container.container_spec(), image);
    let spec = own_spec(container);
    let request = run::read_back(&spec);
    let mut summaries = Vec::new();
    for (name, bindings) in open_ports(container, &spec, image) {
        let (number, protocol) = name.split_once('/').unwrap_or((&name, "tcp"));
        let bindings = bindings.unwrap_or_else(|| vec![docker::PortBinding::default()]);
        summaries.extend(bindings.into_iter().map(|binding| docker::PortSummary {
            ip: binding.host_ip,
            private_port: number.parse().unwrap_or(0),
            public_port: binding.host_port.and_then(|port| port.parse().ok()),
            typ: protocol.parse().ok(),
        }));
    }
    summaries.sort_by_key(|port| (port.private_port, port.public_port));
    docker::ContainerSummary {
        id: Some(container.id().to_owned()),
        names: Some(vec![format!("/{}", container.name())]),
        image: Some(requested_image(container, &request).to_owned()),
        image_id: container.container_spec().image.as_ref().map(|image| image.digest.clone()),
        command: Some([entrypoint, args].concat().join(" ")),
        created: Some(to_seconds(container.created_at())),
        ports: Some(summaries),
        labels: Some(merged_labels(container, image)),
        state: container.state_name().parse().ok(),
        status: Some(status_text(container)),
        host_config: Some(docker::ContainerSummaryHostConfig {
            network_mode: request["HostConfig"]["NetworkMode"].as_str().map(str::to_owned),
            annotations: None,
        }),
        network_settings: Some(docker::ContainerSummaryNetworkSettings {
            networks: Some(endpoint_settings(container, &spec, &request, catalog)),
        }),
        mounts: Some(mount_points(container, &request)),
        ..Default::default()
    }
}

/// Returns the result of `docker inspect`. `request` is the request that would create the container again.
pub fn inspect(
    container: &Container,
    mut request: Value,
    image: &docker::ImageConfig,
    catalog: &Catalog,
    health: Option<docker::Health>,
) -> Value {
    let spec = own_spec(container);
    let (entrypoint, args) = effective_command(container.container_spec(), image);
    let mut words = entrypoint.iter().chain(args).cloned();
    let mut details = json!(docker::ContainerInspectResponse {
        id: Some(container.id().to_owned()),
        name: Some(format!("/{}", container.name())),
        created: format_time(container.created_at()),
        path: Some(words.next().unwrap_or_default()),
        args: Some(words.collect()),
        state: Some(state(container, health)),
        image: container.container_spec().image.as_ref().map(|image| image.digest.clone()),
        restart_count: Some(container.reported_restart_count().into()),
        mounts: Some(mount_points(container, &request)),
        ..Default::default()
    });
    let constants = json!({
        "Driver": "overlayfs", "Platform": "linux", "ResolvConfPath": "", "HostnamePath": "", "HostsPath": "",
        "LogPath": "", "MountLabel": "", "ProcessLabel": "", "AppArmorProfile": "", "ExecIDs": null,
        "GraphDriver": {"Name": "overlayfs", "Data": {}},
    });
    fill_defaults(&mut details, &constants);
    let endpoints = endpoint_settings(container, &spec, &request, catalog);
    details["NetworkSettings"] = network_settings(&endpoints, &open_ports(container, &spec, image));
    if let Some(fields) = request.as_object_mut() {
        fields.remove("NetworkingConfig");
        details["HostConfig"] = fields.remove("HostConfig").unwrap_or_default();
    }
    if container.service.spec.iter().any(|it| it.labels.is_unless_stopped())
        && details["HostConfig"]["RestartPolicy"]["Name"] == "always"
    {
        details["HostConfig"]["RestartPolicy"]["Name"] = json!("unless-stopped");
    }
    for link in details["HostConfig"]["Links"].as_array_mut().into_iter().flatten() {
        let (name, alias) = parse_link(link.as_str().unwrap_or_default());
        *link = json!(format!("/{name}:/{}/{alias}", container.name()));
    }
    add_inherited_config(&mut request, container, &spec, image);
    details["Config"] = request;
    details
}

fn state(container: &Container, health: Option<docker::Health>) -> docker::ContainerState {
    let (state, status) = (container.state(), container.status());
    let or_never = |at: Option<u64>| Some(at.and_then(format_time).unwrap_or_else(|| ZERO_TIME.to_owned()));
    docker::ContainerState {
        status: container.state_name().parse().ok(),
        running: Some(state.is_up()),
        paused: Some(container.is_paused()),
        restarting: Some(state == ContainerState::Restarting),
        oom_killed: Some(status.oom_killed),
        dead: Some(false),
        pid: Some(if state == ContainerState::Running { status.pid.into() } else { 0 }),
        exit_code: Some(if state == ContainerState::Running { 0 } else { container.exit_code().into() }),
        error: Some(if status.exit_code.is_none() { status.error.clone() } else { String::new() }),
        started_at: or_never(container.started_at()),
        finished_at: or_never((state == ContainerState::Exited).then_some(status.at)),
        health,
    }
}

pub fn image_name(container: &Container) -> &str {
    container.container_spec().image.as_ref().map_or("", |image| familiar_name(&image.name))
}

/// Returns the image's name as the client spelled it.
fn requested_image<'a>(container: &'a Container, request: &'a Value) -> &'a str {
    let name = image_name(container);
    let is_spelling = |sent: &&str| run::canonical_image_name(sent) == run::canonical_image_name(name);
    // Only the canonical name adds a tag to the ID of an untagged image.
    let adds_tag = |sent: &&str| sent.strip_suffix(":latest") == Some(name);
    request["Image"].as_str().filter(|sent| is_spelling(sent) && !adds_tag(sent)).unwrap_or(name)
}

fn merged_labels(container: &Container, image: &docker::ImageConfig) -> HashMap<String, String> {
    image.labels.clone().into_iter().flatten().chain(container.labels()).collect()
}

/// The entrypoint and its arguments. A spec's entrypoint also replaces the image's command.
fn effective_command<'a>(
    options: &'a v1::ContainerSpec,
    image: &'a docker::ImageConfig,
) -> (&'a [String], &'a [String]) {
    let defaults =
        (image.entrypoint.as_deref().unwrap_or_default(), image.cmd.as_deref().unwrap_or_default());
    swarm_model::empty_values::effective_command((&options.entrypoint, &options.args), defaults)
}

/// Adds to `config` what the container inherits from its image and its task.
fn add_inherited_config(
    config: &mut Value,
    container: &Container,
    spec: &v1::ServiceSpec,
    image: &docker::ImageConfig,
) {
    let options = container.container_spec();
    let (entrypoint, args) = effective_command(options, image);
    config["Image"] = json!(requested_image(container, config));
    config["Labels"] = json!(merged_labels(container, image));
    config["Cmd"] = json!(non_default(&args));
    if options.entrypoint.is_empty() {
        config["Entrypoint"] = json!(non_default(&entrypoint));
    }
    let mut env: Vec<String> = serde_json::from_value(config["Env"].take()).unwrap_or_default();
    let name = |variable: &String| variable.split('=').next().map(str::to_owned);
    let own: BTreeSet<_> = env.iter().map(name).collect();
    env.extend(image.env.iter().flatten().filter(|variable| !own.contains(&name(variable))).cloned());
    config["Env"] = json!(env);
    let hostname = container.task.as_ref().map(|task| match non_default(&task.hostname) {
        _ if options.host_network || options.host_uts => task.node_hostname.clone(),
        name => name.unwrap_or_else(|| task.id.chars().take(12).collect()),
    });
    let inherited = [
        ("Hostname", &hostname),
        ("User", &image.user),
        ("WorkingDir", &image.working_dir),
        ("StopSignal", &image.stop_signal),
    ];
    for (key, value) in inherited.into_iter().filter(|(_, value)| !str_or_empty(value).is_empty()) {
        if config[key].as_str().is_none_or(str::is_empty) {
            config[key] = json!(value);
        }
    }
    let mut ports = run::exposed_ports(spec);
    ports.extend(run::single_ports(image.exposed_ports.iter().flatten()));
    let volumes = image.volumes.iter().flatten().cloned().collect();
    for (key, names) in [("ExposedPorts", ports), ("Volumes", volumes)] {
        if !names.is_empty() {
            fill_defaults(&mut config[key], &names.into_iter().map(|name| (name, json!({}))).collect());
        }
    }
    if let Some(check) = &image.healthcheck {
        if let Some(own) = config["Healthcheck"].as_object_mut() {
            own.retain(|_, value| *value != 0 && *value != json!([]));
        }
        fill_defaults(&mut config["Healthcheck"], &json!(check));
    }
}

/// Adds the fields that Docker always returns. API 1.52 removed the copy of the default bridge's endpoint.
fn network_settings(endpoints: &HashMap<String, docker::EndpointSettings>, ports: &docker::PortMap) -> Value {
    let addresses = json!({
        "EndpointID": "", "Gateway": "", "IPAddress": "", "IPPrefixLen": 0, "IPv6Gateway": "", "GlobalIPv6Address": "",
        "GlobalIPv6PrefixLen": 0, "MacAddress": "",
    });
    let mut settings = json!({
        "Bridge": "", "SandboxID": "", "SandboxKey": "", "HairpinMode": false, "LinkLocalIPv6Address": "",
        "LinkLocalIPv6PrefixLen": 0, "SecondaryIPAddresses": null, "SecondaryIPv6Addresses": null, "Ports": ports,
        "Networks": endpoints,
    });
    let unset = json!({"IPAMConfig": null, "Links": null, "Aliases": null, "DriverOpts": null, "DNSNames": null, "GwPriority": 0});
    for endpoint in settings["Networks"].as_object_mut().into_iter().flat_map(|it| it.values_mut()) {
        fill_defaults(endpoint, &addresses);
        fill_defaults(endpoint, &unset);
    }
    for (key, default) in addresses.as_object().into_iter().flatten() {
        let value = settings["Networks"].get(BRIDGE_NETWORK).map_or(default, |bridge| &bridge[key]).clone();
        settings[key] = value;
    }
    settings
}

fn endpoint_settings(
    container: &Container,
    spec: &v1::ServiceSpec,
    request: &Value,
    catalog: &Catalog,
) -> HashMap<String, docker::EndpointSettings> {
    let task = container.task.as_ref().filter(|_| container.state().is_up());
    let endpoint = |name: String| {
        let sent = &request["NetworkingConfig"]["EndpointsConfig"][&name];
        let sent: docker::EndpointSettings = serde_json::from_value(sent.clone()).unwrap_or_default();
        let mut settings = docker::EndpointSettings {
            network_id: Some(catalog.network_id(&name)),
            ip_address: Some(String::new()),
            ipam_config: sent.ipam_config,
            aliases: sent.aliases,
            links: sent.links.filter(|links| !links.is_empty()),
            driver_opts: sent.driver_opts,
            gw_priority: sent.gw_priority,
            mac_address: sent.mac_address,
            ..Default::default()
        };
        if let Some(task) = task {
            add_addresses(&mut settings, task, &name, catalog);
        }
        if catalog.networks.contains_key(&name) {
            let aliases = settings.aliases.iter().flatten().cloned();
            settings.dns_names = Some([container.name()].into_iter().chain(aliases).collect());
        }
        (name, settings)
    };
    run::network_names(spec).into_iter().map(endpoint).collect()
}

fn add_addresses(settings: &mut docker::EndpointSettings, task: &v1::Task, name: &str, catalog: &Catalog) {
    settings.endpoint_id = Some(task.id.clone());
    if name == BRIDGE_NETWORK {
        (settings.ip_address, settings.ip_prefix_len) = (Some(task.address.clone()), Some(32));
        settings.mac_address.get_or_insert_with(|| GATEWAY_MAC.to_owned());
    }
    let Some(v1::NetworkAddress { address, .. }) = task.networks.iter().find(|it| it.network == name) else {
        return;
    };
    (settings.ip_address, settings.ip_prefix_len) = (Some(address.clone()), catalog.prefix_length(name));
    settings.mac_address = settings.mac_address.take().or_else(|| run::network_mac(address));
    let Some(network) = catalog.networks.get(name) else { return };
    settings.gateway = Some(network.gateway.clone());
    let in_ipv6 = |address: &str| {
        Some(embed_in_ipv6(network.ipv6_subnet.parse().ok()?, address.parse::<Ipv4Addr>().ok()?).to_string())
    };
    (settings.global_ipv6_address, settings.ipv6_gateway) = (in_ipv6(address), in_ipv6(&network.gateway));
    settings.global_ipv6_prefix_len =
        network.ipv6_subnet.split_once('/').and_then(|(_, length)| length.parse().ok());
}

/// Returns the exposed ports of a running container, with the host ports of those that are published.
fn open_ports(container: &Container, spec: &v1::ServiceSpec, image: &docker::ImageConfig) -> docker::PortMap {
    if !container.state().is_up() {
        return docker::PortMap::new();
    }
    let exposed = run::single_ports(spec.exposed_ports.iter().chain(image.exposed_ports.iter().flatten()));
    // Only the task has the number of a host-mode port that the spec leaves open.
    let is_host_mode = |port: &&v1::PortSpec| port.mode() == v1::port_spec::Mode::Host;
    let on_node = container.task.iter().flat_map(|task| &task.ports).filter(is_host_mode);
    let ports: Vec<_> =
        container.service.ports.iter().filter(|port| !is_host_mode(port)).chain(on_node).cloned().collect();
    let published = run::port_bindings(&ports, "0.0.0.0");
    exposed.into_iter().map(|port| (port, None)).chain(published).collect()
}

/// Returns the named volume that the request mounts at `target`.
fn sent_volume<'a>(request: &'a Value, target: &str) -> Option<&'a str> {
    let sent = |key: &str| request["HostConfig"][key].as_array().into_iter().flatten();
    let from_binds = sent("Binds").filter_map(|bind| {
        let mut parts = bind.as_str()?.split(':');
        parts.next().filter(|_| parts.next() == Some(target))
    });
    let from_mounts = sent("Mounts")
        .filter(|it| it["Target"] == target && it["Type"] == "volume")
        .filter_map(|it| it["Source"].as_str());
    from_binds.chain(from_mounts).find(|source| !source.is_empty() && !source.starts_with('/'))
}

fn mount_points(container: &Container, request: &Value) -> Vec<docker::MountPoint> {
    let sent = |key: &str| request["HostConfig"][key].as_array().into_iter().flatten();
    let point = |mut mount: docker::Mount| {
        // A volume with driver options is stored as a bind or NFS mount. Compose recreates a container that lacks it.
        if let Some(name) = sent_volume(request, str_or_empty(&mount.target)) {
            (mount.typ, mount.source) = (Some(docker::MountType::VOLUME), Some(name.to_owned()));
        }
        let target = str_or_empty(&mount.target);
        let mode = sent("Binds").find_map(|bind| {
            let (_, rest) = bind.as_str()?.split_once(':')?;
            rest.strip_prefix(target)?.strip_prefix(':')
        });
        let propagation = sent("Mounts")
            .find(|it| it["Target"] == target)
            .and_then(|it| it["BindOptions"]["Propagation"].as_str());
        let is_propagation =
            |option: &&str| ["private", "slave", "shared"].iter().any(|it| option.ends_with(it));
        let propagation = mode.unwrap_or_default().split(',').chain(propagation).find(is_propagation);
        let is_volume = mount.typ == Some(docker::MountType::VOLUME);
        let is_bind = mount.typ == Some(docker::MountType::BIND);
        docker::MountPoint {
            typ: mount.typ.map(|kind| kind.to_string()),
            name: mount.source.clone().filter(|_| is_volume),
            source: Some(mount.source.filter(|_| !is_volume).unwrap_or_default()),
            destination: Some(target.to_owned()),
            driver: is_volume.then(|| "local".to_owned()),
            mode: Some(mode.unwrap_or_default().to_owned()),
            rw: Some(mount.read_only.is_none()),
            propagation: Some(if is_bind { propagation.unwrap_or("rprivate") } else { "" }.to_owned()),
        }
    };
    // Docker does not list the mounts of `--tmpfs`.
    let is_listed = |mount: &&v1::Mount| request["HostConfig"]["Tmpfs"].get(&mount.target).is_none();
    container.container_spec().mounts.iter().filter(is_listed).map(mount).map(point).collect()
}

fn status_text(container: &Container) -> String {
    let up = format_age(container.started_at().unwrap_or(0));
    let (code, exited) = (container.exit_code(), format_age(container.status().at));
    match (container.state(), container.status().health()) {
        (ContainerState::Created, _) => "Created".to_owned(),
        _ if container.is_paused() => format!("Up {up} (Paused)"),
        (ContainerState::Running, v1::HealthState::Unspecified) => format!("Up {up}"),
        (ContainerState::Running, v1::HealthState::Starting) => format!("Up {up} (health: starting)"),
        (ContainerState::Running, _) => format!("Up {up} ({})", container.health()),
        (ContainerState::Restarting, _) => format!("Restarting ({code}) {exited} ago"),
        (ContainerState::Exited, _) => format!("Exited ({code}) {exited} ago"),
    }
}

fn format_age(since: u64) -> String {
    match to_seconds(now_micros().saturating_sub(since)) {
        ..1 => "Less than a second".to_owned(),
        1 => "1 second".to_owned(),
        age @ 2..120 => format!("{age} seconds"),
        age @ 120..7_200 => format!("{} minutes", age / 60),
        age @ 7_200..172_800 => format!("{} hours", age / 3_600),
        age => format!("{} days", age / 86_400),
    }
}

/// Returns the container and the alias of `NAME[:ALIAS]`, or of `/NAME:/OWN_NAME/ALIAS`, which `docker inspect` shows.
pub fn parse_link(link: &str) -> (&str, &str) {
    let (name, alias) = link.split_once(':').unwrap_or((link, link));
    (name.trim_start_matches('/'), alias.rsplit('/').next().unwrap_or(alias))
}
