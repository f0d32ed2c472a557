//! Secrets, configs, networks and volumes.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bollard_stubs::models as docker;
use swarm_proto::v1;

use super::{format_time, non_default, object_version, to_hash_map};
use crate::as_sent;

pub const MTU_OPTION: &str = "com.docker.network.driver.mtu";

pub fn config(file: &v1::FileObject) -> docker::Config {
    let meta = file.meta.unwrap_or_default();
    docker::Config {
        id: Some(file.id.clone()),
        version: object_version(meta.version),
        created_at: format_time(meta.created_at),
        updated_at: format_time(meta.updated_at),
        spec: Some(docker::ConfigSpec {
            name: Some(file.name.clone()),
            labels: Some(to_hash_map(&file.labels)),
            data: non_default(&BASE64_STANDARD.encode(&file.content)),
            templating: file.is_template.then(|| docker::Driver { name: "golang".to_owned(), options: None }),
        }),
    }
}

pub fn secret(file: &v1::FileObject) -> docker::Secret {
    let docker::Config { id, version, created_at, updated_at, spec } = config(file);
    let docker::ConfigSpec { name, labels, templating, data: _ } = spec.unwrap_or_default();
    let spec = Some(docker::SecretSpec { name, labels, templating, data: None, driver: None });
    docker::Secret { id, version, created_at, updated_at, spec }
}

pub fn network(network: &v1::Network) -> docker::NetworkInspect {
    let mtu = non_default(&network.mtu).map(|mtu| (MTU_OPTION.to_owned(), mtu.to_string()));
    let encrypted = network.encrypted.then(|| ("encrypted".to_owned(), String::new()));
    let ipv4 = docker::IpamConfig {
        subnet: non_default(&network.subnet),
        gateway: non_default(&network.gateway),
        ..Default::default()
    };
    let ipv6 = docker::IpamConfig { subnet: non_default(&network.ipv6_subnet), ..Default::default() };
    docker::NetworkInspect {
        name: Some(network.name.clone()),
        id: Some(network.id.clone()),
        created: format_time(network.meta.unwrap_or_default().created_at),
        scope: Some("swarm".to_owned()),
        driver: Some("overlay".to_owned()),
        enable_ipv4: Some(true),
        enable_ipv6: Some(ipv6.subnet.is_some()),
        ipam: Some(docker::Ipam {
            driver: Some("default".to_owned()),
            config: Some([ipv4, ipv6].iter().filter_map(non_default).collect()),
            options: None,
        }),
        internal: Some(network.internal),
        attachable: Some(network.attachable),
        ingress: Some(false),
        options: Some(mtu.into_iter().chain(encrypted).collect()),
        labels: Some(to_hash_map(&network.labels)),
        ..Default::default()
    }
}

/// Converts a network for a Docker client, with the driver, scope, options and address pools that it was created with.
pub fn network_as_sent(found: &v1::Network) -> docker::NetworkInspect {
    // The managers choose addresses after the record is made, so it refers to a network without any.
    let base = v1::Network { mtu: found.mtu, encrypted: found.encrypted, ..Default::default() };
    let sent = as_sent::restored(network(&base), &found.docker_as_sent);
    let (actual, mut ipam) = (network(found), sent.ipam.unwrap_or_default());
    let subnet = |pool: &docker::IpamConfig| pool.subnet.as_ref()?.parse::<ipnet::IpNet>().ok();
    let pools = ipam.config.get_or_insert_default();
    for pool in actual.ipam.iter().flat_map(|it| it.config.iter().flatten()) {
        match pools.iter_mut().find(|it| subnet(it) == subnet(pool)) {
            Some(sent) => sent.gateway = pool.gateway.clone().or(sent.gateway.take()),
            None => pools.push(pool.clone()),
        }
    }
    docker::NetworkInspect {
        driver: sent.driver,
        scope: sent.scope,
        options: sent.options,
        ipam: Some(ipam),
        config_only: Some(false),
        config_from: Some(docker::ConfigReference { network: Some(String::new()) }),
        containers: Some([].into()),
        ..actual
    }
}

/// Converts the attachment of a task, whose container has the name `name`.
pub fn network_endpoint(
    found: &v1::Network,
    task: &v1::network::Member,
    name: String,
) -> docker::EndpointResource {
    let cidr = |address: &str, subnet: &str| {
        let length = subnet.split_once('/').filter(|_| !address.is_empty());
        Some(length.map(|(_, length)| format!("{address}/{length}")).unwrap_or_default())
    };
    docker::EndpointResource {
        name: Some(name),
        endpoint_id: Some(task.id.clone()),
        mac_address: Some(String::new()),
        ipv4_address: cidr(&task.address, &found.subnet),
        ipv6_address: cidr(&task.ipv6_address, &found.ipv6_subnet),
    }
}

pub fn volume(volume: &v1::Volume) -> docker::Volume {
    docker::Volume {
        name: volume.name.clone(),
        driver: "local".to_owned(),
        mountpoint: volume.directory.as_ref().map(|it| it.path.clone()).unwrap_or_default(),
        created_at: format_time(volume.meta.unwrap_or_default().created_at),
        labels: to_hash_map(&volume.labels),
        scope: Some(match volume.scope() {
            v1::VolumeScope::Unspecified | v1::VolumeScope::Single => docker::VolumeScopeEnum::GLOBAL,
            v1::VolumeScope::PerNode => docker::VolumeScopeEnum::LOCAL,
        }),
        options: to_hash_map(&volume.driver_options),
        ..Default::default()
    }
}
