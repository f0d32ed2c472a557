//! Converts the options of `docker network create`.

use std::collections::HashMap;
use std::net::IpAddr;

use bollard_stubs::models as docker;
use ipnet::IpNet;
use swarm_proto::v1;

use super::{Warnings, is_set, reject_if_set, sorted_map, str_or_empty};
use crate::as_sent;
use crate::error::{Error, Result};
use crate::to_docker::{self, BRIDGE_NETWORK, MTU_OPTION};

const BRIDGE_OPTION_PREFIX: &str = "com.docker.network.bridge.";

/// Returns the request, and warnings about the options that have no effect.
pub fn network_request(
    body: docker::NetworkCreateRequest,
) -> Result<(v1::CreateNetworkRequest, Vec<String>)> {
    let docker::NetworkCreateRequest {
        name,
        driver,
        scope,
        internal,
        attachable,
        ingress,
        config_only,
        config_from,
        ipam,
        enable_ipv4,
        enable_ipv6,
        options,
        labels,
    } = body;
    let docker::Ipam { driver: ipam_driver, config, options: ipam_options } = ipam.unwrap_or_default();
    let driver = non_empty(driver).unwrap_or_else(|| BRIDGE_NETWORK.to_owned());
    reject_if_set(&[
        ("a network driver other than overlay or bridge", !matches!(&*driver, "overlay" | BRIDGE_NETWORK)),
        (
            "a scope other than local or swarm",
            !matches!(str_or_empty(&scope), "" | "local" | "swarm" | "global"),
        ),
        ("an IPAM driver", !matches!(str_or_empty(&ipam_driver), "" | "default")),
        ("a network without IPv4", enable_ipv4 == Some(false)),
        ("--ingress", is_set(&ingress)),
        ("--config-only", is_set(&config_only)),
        ("--config-from", config_from.is_some_and(|docker::ConfigReference { network }| is_set(&network))),
    ])?;
    let mut request = v1::CreateNetworkRequest {
        name,
        labels: sorted_map(labels),
        internal: is_set(&internal),
        attachable: is_set(&attachable),
        ipv6: is_set(&enable_ipv6),
        ..Default::default()
    };
    let mut warnings = Warnings::default();
    warnings.ignored_if_set(&[("--ipam-opt", is_set(&ipam_options))]);
    for (key, value) in sorted_map(options.clone()) {
        add_option(&mut request, &driver, &key, &value, &mut warnings)?;
    }
    let mut pools = Vec::new();
    for pool in config.into_iter().flatten() {
        pools.extend(add_pool(&mut request, pool, &mut warnings)?);
    }
    let is_local = driver == BRIDGE_NETWORK && matches!(str_or_empty(&scope), "" | "local");
    let sent = docker::NetworkInspect {
        driver: Some(driver),
        scope: Some(if is_local { "local" } else { "swarm" }.to_owned()),
        options,
        ipam: Some(docker::Ipam {
            driver: None,
            config: Some(pools),
            options: ipam_options.filter(|it| !it.is_empty()),
        }),
        ..Default::default()
    };
    let base = v1::Network { mtu: request.mtu, encrypted: request.encrypted, ..Default::default() };
    request.docker_as_sent = as_sent::record_of(&sent, &to_docker::network(&base));
    Ok((request, warnings.into_vec()))
}

fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

fn add_option(
    request: &mut v1::CreateNetworkRequest,
    driver: &str,
    key: &str,
    value: &str,
    warnings: &mut Warnings,
) -> Result<()> {
    let is_true = matches!(&*value.to_lowercase(), "true" | "t" | "1");
    // Docker's overlay driver ignores the options of the bridge driver.
    match (key, key.strip_prefix(BRIDGE_OPTION_PREFIX).filter(|_| driver == BRIDGE_NETWORK)) {
        (MTU_OPTION, _) => {
            let invalid = |_| Error::invalid(format!("invalid {MTU_OPTION}: must be a number"));
            request.mtu = value.parse().map_err(invalid)?;
        }
        ("encrypted", _) => request.encrypted = value != "false",
        (_, Some("enable_icc" | "enable_ip_masquerade")) if is_true => {}
        (_, Some("host_binding_ipv4")) if matches!(value, "0.0.0.0" | "::") => {}
        // Ignoring these would open connections that the client wants closed.
        (_, Some("enable_icc" | "host_binding_ipv4")) => reject_if_set(&[(&format!("{key}={value}"), true)])?,
        _ => warnings.ignored_if_set(&[(&format!("the network option {key}"), true)]),
    }
    Ok(())
}

/// Uses the first pool of each IP version. Returns the pool without its empty fields, or `None` if all are empty.
fn add_pool(
    request: &mut v1::CreateNetworkRequest,
    pool: docker::IpamConfig,
    warnings: &mut Warnings,
) -> Result<Option<docker::IpamConfig>> {
    let docker::IpamConfig { subnet, ip_range, gateway, auxiliary_addresses } = pool;
    let [subnet, ip_range, gateway] = [subnet, ip_range, gateway].map(non_empty);
    let auxiliary_addresses = auxiliary_addresses.filter(|addresses| !addresses.is_empty());
    let pool = docker::IpamConfig { subnet, ip_range, gateway, auxiliary_addresses };
    if pool == docker::IpamConfig::default() {
        return Ok(None);
    }
    let is_ipv4 = matches!(check_pool(&pool)?, IpNet::V4(_));
    warnings.ignored_if_set(&[
        ("--ip-range", pool.ip_range.is_some()),
        ("--aux-address", pool.auxiliary_addresses.is_some()),
        ("an IPv6 gateway", !is_ipv4 && pool.gateway.is_some()),
    ]);
    let [subnet, gateway] = [&pool.subnet, &pool.gateway].map(|it| str_or_empty(it).to_owned());
    match is_ipv4 {
        true if request.subnet.is_empty() => (request.subnet, request.gateway) = (subnet, gateway),
        false if request.ipv6_subnet.is_empty() => request.ipv6_subnet = subnet,
        _ => {
            warnings.push(format!("subnet {subnet} has no effect: only the first of each IP version is used"))
        }
    }
    Ok(Some(pool))
}

/// Returns the pool's subnet. Unused values are checked too, because Go clients cannot list a network with invalid ones.
fn check_pool(pool: &docker::IpamConfig) -> Result<IpNet> {
    let text = str_or_empty(&pool.subnet);
    let subnet: IpNet = text
        .parse()
        .map_err(|_| Error::invalid(format!("invalid subnet {text:?}: must be in CIDR notation")))?;
    let mut addresses = pool.gateway.iter().chain(pool.auxiliary_addresses.iter().flat_map(HashMap::values));
    let address = addresses.find(|it| !it.parse::<IpAddr>().is_ok_and(|it| subnet.contains(&it)));
    let range = pool.ip_range.as_ref().filter(|it| !it.parse::<IpNet>().is_ok_and(|it| subnet.contains(&it)));
    match address.or(range) {
        Some(value) => {
            Err(Error::invalid(format!("invalid address {value:?}: must be in the subnet {subnet}")))
        }
        None => Ok(subnet),
    }
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    /// Creates a network as the managers do, and returns the JSON that a client reads and the warnings.
    fn create(body: &Value) -> Result<(Value, Vec<String>)> {
        let (request, warnings) = network_request(serde_json::from_value(body.clone()).unwrap())?;
        let subnet: IpNet = request.subnet.parse().or("10.128.4.0/22".parse()).unwrap();
        let first = subnet.hosts().next().unwrap().to_string();
        let ipv6 =
            request.ipv6_subnet.parse::<IpNet>().ok().or("fd09::/64".parse().ok().filter(|_| request.ipv6));
        let network = v1::Network {
            name: request.name,
            labels: request.labels,
            subnet: subnet.to_string(),
            gateway: non_empty(Some(request.gateway)).unwrap_or(first),
            mtu: request.mtu,
            internal: request.internal,
            attachable: request.attachable,
            ipv6_subnet: ipv6.map(|it| it.to_string()).unwrap_or_default(),
            encrypted: request.encrypted,
            docker_as_sent: request.docker_as_sent,
            ..Default::default()
        };
        Ok((json!(to_docker::network_as_sent(&network)), warnings))
    }

    /// Returns `object` without a random choice of its keys, at any depth.
    fn thin_out(random: &mut StdRng, object: &Value) -> Value {
        let mut kept = serde_json::Map::new();
        for (key, value) in object.as_object().unwrap() {
            if ["Name", "Subnet"].contains(&key.as_str()) || random.random_bool(0.6) {
                kept.insert(
                    key.clone(),
                    if value.is_object() { thin_out(random, value) } else { value.clone() },
                );
            }
        }
        kept.into()
    }

    fn includes(read: &Value, sent: &Value) -> bool {
        match sent {
            Value::Object(sent) => sent.iter().all(|(key, value)| includes(&read[key], value)),
            Value::Array(sent) => sent.iter().enumerate().all(|(at, value)| includes(&read[at], value)),
            _ => read == sent,
        }
    }

    #[test]
    fn any_network_reads_back_as_sent() {
        for seed in 0..500 {
            let random = &mut StdRng::seed_from_u64(seed);
            let mut pools = [
                json!({"Subnet": "10.1.0.0/16", "IPRange": "10.1.5.0/24", "Gateway": "10.1.5.254",
                    "AuxiliaryAddresses": {"a": "10.1.1.5"}}),
                json!({"Subnet": "10.2.0.0/24", "Gateway": "10.2.0.9"}),
                json!({"Subnet": "fd00:0:0:1:0::/80", "Gateway": "fd00:0:0:1::FF"}),
            ];
            pools.shuffle(random);
            let count = random.random_range(0..=3);
            let pools: Vec<_> = pools[..count].iter().map(|pool| thin_out(random, pool)).collect();
            let (driver, scope) = *[("bridge", "local"), ("overlay", "swarm")].choose(random).unwrap();
            let all = json!({
                "Name": "n", "Internal": random.random_bool(0.5), "Attachable": random.random_bool(0.5),
                "EnableIPv6": true, "Ingress": false, "ConfigOnly": false, "Labels": {"a": "", "b": "c"},
                "Options": {MTU_OPTION: "01400", "encrypted": (["", "true", "false"].choose(random)), "x": "y"},
                "IPAM": {"Driver": "default", "Options": {"a": "b"}, "Config": pools},
            });
            let mut sent = thin_out(random, &all);
            sent["Driver"] = driver.into();
            let (read, _) = create(&sent).unwrap();
            assert!(includes(&read, &sent) && read["Scope"] == scope, "seed {seed}: {sent} became {read}");
            let pools = read["IPAM"]["Config"].as_array().unwrap();
            assert!(
                pools.iter().any(|pool| pool["Gateway"].as_str().is_some_and(|it| it.starts_with("10.")))
            );
        }
    }

    #[test]
    fn an_option_without_effect_causes_a_warning_or_an_error() {
        let pool = |pool: Value| json!({"IPAM": {"Config": [pool]}});
        let bridge =
            |key: &str, value: &str| json!({"Options": {(format!("{BRIDGE_OPTION_PREFIX}{key}")): value}});
        for (mut body, expected) in [
            (json!({"IPAM": {"Config": [{}]}}), "ok []"),
            (bridge("enable_icc", "true"), "ok []"),
            (bridge("host_binding_ipv4", "::"), "ok []"),
            (
                json!({"Driver": "overlay", "Options": bridge("enable_icc", "false")["Options"]}),
                "ok [\"the network option",
            ),
            (bridge("name", "br0"), "ok [\"the network option"),
            (json!({"IPAM": {"Options": {"a": "b"}}}), "ok [\"--ipam-opt"),
            (pool(json!({"Subnet": "10.1.0.0/16", "IPRange": "10.1.1.0/24"})), "ok [\"--ip-range"),
            (pool(json!({"Subnet": "fd00::/64", "Gateway": "fd00::1"})), "ok [\"an IPv6 gateway"),
            (
                json!({"IPAM": {"Config": [{"Subnet": "10.1.0.0/16"}, {"Subnet": "10.2.0.0/16"}]}}),
                "ok [\"subnet 10.2",
            ),
            (bridge("enable_icc", "false"), "enable_icc=false is not supported"),
            (bridge("host_binding_ipv4", "127.0.0.1"), "is not supported"),
            (json!({"Driver": "macvlan"}), "is not supported"),
            (pool(json!({"Gateway": "10.1.0.1"})), "invalid subnet"),
            (pool(json!({"Subnet": "10.1.0.0/16", "IPRange": "10.2.0.0/24"})), "invalid address"),
            (pool(json!({"Subnet": "10.1.0.0/16", "AuxiliaryAddresses": {"a": "x"}})), "invalid address"),
        ] {
            body["Name"] = "n".into();
            let result = create(&body).map_or_else(|error| error.message, |(_, it)| format!("ok {it:?}"));
            assert!(result.contains(expected), "{body}: {result}");
        }
    }
}
