//! Parses published ports in Docker's syntax.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;

use swarm_proto::v1;

use super::key_value;

/// Parses `80`, `8080:80`, `127.0.0.1:8080:80/udp`, `8000-8002:80-82`, `8000-8010:80` or
/// `published=8080,target=80,protocol=tcp,mode=host`. A range of targets results in several ports.
pub fn ports(text: &str) -> Result<Vec<v1::PortSpec>, String> {
    if text.contains('=') { parse_long_form(text) } else { parse_short_form(text) }
}

/// Adds the ports of a `--publish` value. A port that is already in the list gets the new options. It keeps its old
/// host addresses only if the new value also has host addresses.
pub fn add_ports(list: &mut Vec<v1::PortSpec>, text: &str) -> Result<(), String> {
    let key = |port: &v1::PortSpec| {
        let range = port.published_range.map(|range| (range.first, range.last));
        (port.protocol, port.mode, port.target, port.published, range)
    };
    let positions: BTreeMap<_, _> = list.iter().map(key).zip(0..).collect();
    for mut port in ports(text)? {
        let Some(&position) = positions.get(&key(&port)) else {
            list.push(port);
            continue;
        };
        let old: &mut v1::PortSpec = &mut list[position];
        if !port.host_ips.is_empty() {
            port.host_ips.append(&mut old.host_ips);
        }
        *old = port;
    }
    Ok(())
}

/// Removes the ports that a `--publish-rm` value names: a target or a range of targets, optionally with the
/// published port. If the value has an address, only that address is removed. Returns whether anything matched.
pub fn remove_ports(list: &mut Vec<v1::PortSpec>, text: &str) -> bool {
    let unwanted = parse_short_form(text).unwrap_or_default();
    let unwanted: BTreeMap<_, _> = unwanted.iter().map(|port| ((port.protocol, port.target), port)).collect();
    let mut found = false;
    list.retain_mut(|port| {
        let named = unwanted.get(&(port.protocol, port.target));
        let Some(named) = named.filter(|named| [0, port.published].contains(&named.published)) else {
            return true;
        };
        let is_other_range = named.published_range.is_some() && named.published_range != port.published_range;
        if is_other_range || !named.host_ips.iter().all(|ip| port.host_ips.contains(ip)) {
            return true;
        }
        found = true;
        port.host_ips.retain(|ip| !named.host_ips.contains(ip));
        !named.host_ips.is_empty() && !port.host_ips.is_empty()
    });
    found
}

/// An argument of `port-forward`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardedPort {
    /// The local address to listen on. Port 0 selects any free port.
    pub local: SocketAddr,
    /// The port in the task.
    pub port: u16,
}

/// Parses `[ADDRESS:][LOCAL_PORT:]PORT`. An empty local port selects any free port.
pub fn forwarded_port(text: &str) -> Result<ForwardedPort, String> {
    let invalid =
        || format!("invalid port {text:?}: use e.g. 80, 8080:80 or 127.0.0.1:8080:80; only TCP is supported");
    let numbers = text.strip_suffix("/tcp").unwrap_or(text);
    let (front, port) = numbers.rsplit_once(':').unwrap_or((numbers, numbers));
    let port = port.parse().ok().filter(|port| *port != 0).ok_or_else(invalid)?;
    // `::1:8080` is also an IPv6 address, so an address without a local port needs brackets.
    if let Some(address) = address(front).filter(|address| address.is_ipv4() || front.ends_with(']')) {
        return Ok(ForwardedPort { local: SocketAddr::new(address, port), port });
    }
    let (host, local) = match front.rsplit_once(':') {
        Some((host, local)) => (address(host).ok_or_else(invalid)?, local),
        None => (Ipv4Addr::LOCALHOST.into(), front),
    };
    let local = if local.is_empty() { 0 } else { local.parse().map_err(|_| invalid())? };
    Ok(ForwardedPort { local: SocketAddr::new(host, local), port })
}

fn parse_short_form(text: &str) -> Result<Vec<v1::PortSpec>, String> {
    let invalid = || {
        format!("invalid published port {text:?}: use e.g. 8080:80, 8080:80/udp or published=8080,target=80")
    };
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = port_protocol(protocol).ok_or_else(invalid)?;
    let mut parts = numbers.rsplitn(3, ':');
    let target = parts.next().and_then(parse_port_range).ok_or_else(invalid)?;
    let (published, host) = (parts.next(), parts.next());
    let host_ips = host.map(host_ips).transpose()?.unwrap_or_default();
    let published = published.filter(|text| !text.is_empty() || host.is_none());
    let published = published.map(|text| parse_port_range(text).ok_or_else(invalid)).transpose()?;
    let options = v1::PortSpec {
        protocol,
        mode: v1::port_spec::Mode::Ingress as i32,
        traffic: v1::port_spec::Traffic::Cluster as i32,
        host_ips,
        ..Default::default()
    };
    expand_ranges(text, &options, published, target)
}

/// Returns one port for each target, with the other fields of `options`.
fn expand_ranges(
    text: &str,
    options: &v1::PortSpec,
    published: Option<RangeInclusive<u16>>,
    target: RangeInclusive<u16>,
) -> Result<Vec<v1::PortSpec>, String> {
    let (first, published_range) = match published {
        None => (0, None),
        Some(published) if published.len() == target.len() => (*published.start(), None),
        Some(published) if target.len() == 1 => (0, Some(range_to_proto(&published))),
        Some(_) => {
            return Err(format!("{text:?}: the published and target port ranges must have the same length"));
        }
    };
    let port = |(offset, target): (u32, u16)| v1::PortSpec {
        target: target.into(),
        published_range,
        published: if first == 0 { 0 } else { u32::from(first) + offset },
        ..options.clone()
    };
    Ok((0..).zip(target).map(port).collect())
}

fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse::<u16>().ok()?, last.parse::<u16>().ok()?);
    (first >= 1 && last >= first).then_some(first..=last)
}

fn range_to_proto(range: &RangeInclusive<u16>) -> v1::port_spec::Range {
    v1::port_spec::Range { first: (*range.start()).into(), last: (*range.end()).into() }
}

fn address(text: &str) -> Option<IpAddr> {
    let bare = text.strip_prefix('[').and_then(|inner| inner.strip_suffix(']')).unwrap_or(text);
    bare.parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// Parses a host address. The result is empty for `0.0.0.0` and `::`, which mean all addresses.
fn host_ips(text: &str) -> Result<Vec<String>, String> {
    let address = address(text).ok_or_else(|| {
        format!("invalid host address {text:?}: must be an IP address, e.g. 127.0.0.1 or [::1]")
    })?;
    Ok(if address.is_unspecified() { Vec::new() } else { vec![address.to_string()] })
}

fn port_protocol(text: &str) -> Option<i32> {
    match text {
        "tcp" => Some(v1::port_spec::Protocol::Tcp as i32),
        "udp" => Some(v1::port_spec::Protocol::Udp as i32),
        _ => None,
    }
}

fn parse_long_form(text: &str) -> Result<Vec<v1::PortSpec>, String> {
    let (mut published, mut target) = (None, None);
    let mut port = v1::PortSpec {
        protocol: v1::port_spec::Protocol::Tcp as i32,
        mode: v1::port_spec::Mode::Ingress as i32,
        ..Default::default()
    };
    for field in text.split(',') {
        let (key, value) = key_value(field)?;
        let range = || {
            parse_port_range(&value)
                .ok_or(format!("invalid port {value:?}: must be from 1 to 65535, or a range, e.g. 8000-8010"))
        };
        match key.as_str() {
            "host_ip" | "host-ip" => port.host_ips.extend(host_ips(&value)?),
            "published" => published = Some(range()?),
            "target" => target = Some(range()?),
            "protocol" => {
                port.protocol =
                    port_protocol(&value).ok_or(format!("invalid protocol {value:?}: must be tcp or udp"))?
            }
            "mode" => {
                port.mode = match value.as_str() {
                    "ingress" => v1::port_spec::Mode::Ingress as i32,
                    "host" => v1::port_spec::Mode::Host as i32,
                    _ => return Err(format!("invalid publish mode {value:?}: must be ingress or host")),
                }
            }
            "traffic" => {
                port.traffic = match value.as_str() {
                    "cluster" => v1::port_spec::Traffic::Cluster as i32,
                    "prefer-local" => v1::port_spec::Traffic::PreferLocal as i32,
                    "local-only" => v1::port_spec::Traffic::LocalOnly as i32,
                    _ => {
                        return Err(format!(
                            "invalid traffic policy {value:?}: must be cluster, prefer-local or local-only"
                        ));
                    }
                }
            }
            "proxy-protocol" => {
                port.proxy_protocol = match value.as_str() {
                    "v2" => true,
                    "none" => false,
                    _ => {
                        return Err(format!("invalid proxy-protocol {value:?}: must be v2 or none"));
                    }
                }
            }
            _ => {
                return Err(format!(
                    "{text:?}: unknown key {key:?}; valid keys are published, target, protocol, \
                     mode, host_ip, traffic and proxy-protocol"
                ));
            }
        }
    }
    expand_ranges(text, &port, published, target.ok_or_else(|| format!("{text:?} has no target port"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_and_format(text: &str) -> String {
        match ports(text) {
            Ok(ports) => ports
                .iter()
                .map(|p| format!("{}:{}:{}:{}", p.published, p.target, p.protocol, p.mode))
                .collect::<Vec<_>>()
                .join(" "),
            Err(error) => error,
        }
    }

    /// Applies `--publish` values, and `--publish-rm` for values that start with `-`.
    fn apply_and_list(flags: &[&str]) -> String {
        let mut list = Vec::new();
        for flag in flags {
            match flag.strip_prefix('-') {
                Some(text) => assert!(remove_ports(&mut list, text), "{flag}"),
                None => add_ports(&mut list, flag).expect("a valid port"),
            }
        }
        crate::progress::published_ports::list(&list)
    }

    #[test]
    fn host_addresses_and_ranges_are_added_and_removed() {
        let (ipv4, ipv6) = ("127.0.0.1:8080:80", "published=8080,target=80,host_ip=::1");
        assert_eq!(apply_and_list(&[ipv6, ipv4]), "127.0.0.1:8080->80/tcp, [::1]:8080->80/tcp");
        assert_eq!(apply_and_list(&[ipv4, ipv6, "-[::1]:8080:80"]), "127.0.0.1:8080->80/tcp");
        assert_eq!(apply_and_list(&[ipv4, "-127.0.0.1:8080:80"]), "");
        assert_eq!(apply_and_list(&[ipv4, ipv6, "-80"]), "");
        assert_eq!(apply_and_list(&[ipv4, "[::]:8080:80"]), "*:8080->80/tcp");
        assert_eq!(apply_and_list(&["8080:80", ipv4]), "127.0.0.1:8080->80/tcp");
        assert_eq!(apply_and_list(&["127.0.0.1::80/udp"]), "127.0.0.1:0->80/udp");
        assert_eq!(apply_and_list(&["8000-8010:80"]), "*:8000-8010->80/tcp");
        assert_eq!(
            apply_and_list(&["70-79:80", "90-99:80", "8080:80", "-70-79:80"]),
            "*:90-99->80/tcp, *:8080->80/tcp"
        );
        assert_eq!(apply_and_list(&["1-5000:1-5000", "-3-5000"]), "*:1-2->1-2/tcp");
    }

    #[test]
    fn forwarded_ports_default_to_the_same_port_on_loopback() {
        for (text, local) in [
            ("80", "127.0.0.1:80"),
            ("8080:80", "127.0.0.1:8080"),
            (":80", "127.0.0.1:0"),
            ("0.0.0.0:80", "0.0.0.0:80"),
            ("[::1]:80", "[::1]:80"),
            ("[::1]:8080:80/tcp", "[::1]:8080"),
            ("127.0.0.2::80", "127.0.0.2:0"),
        ] {
            assert_eq!(forwarded_port(text), Ok(ForwardedPort { local: local.parse().unwrap(), port: 80 }));
        }
        for bad in ["", "0", "80:", "53/udp", "70000:80", "host:80", "1:2:3"] {
            assert!(forwarded_port(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ports_accept_short_and_long_forms() {
        assert_eq!(parse_and_format("80"), "0:80:1:1");
        assert_eq!(parse_and_format("8080:80/udp"), "8080:80:2:1");
        assert_eq!(parse_and_format("8000-8001:80-81"), "8000:80:1:1 8001:81:1:1");
        assert_eq!(parse_and_format("published=8080,target=80,mode=host"), "8080:80:1:2");
        assert_eq!(parse_and_format("mode=host,target=80-81,published=8000-8001"), "8000:80:1:2 8001:81:1:2");
        assert_eq!(parse_and_format("mode=host,target=80-81"), "0:80:1:2 0:81:1:2");
        for bad in [
            "",
            "published=1-3,target=1-2",
            "0:80",
            "80:",
            "8080:70000",
            "1-3:1-2",
            "target=x",
            "localhost:80:80",
            "127.0.0.1:80",
            "target=80,host_ip=x",
            "published=80",
            "80/sctp",
            "target=80,foo=1",
            "target=80,traffic=near",
            "target=80,proxy-protocol=v1",
        ] {
            assert!(ports(bad).is_err(), "{bad}");
        }
    }
}
