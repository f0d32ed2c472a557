//! Published ports, in Docker's forms.

use swarm_proto::v1;

use super::key_value;

/// Ports that one range may name.
const MAX_RANGE: u16 = 1_000;

/// A published port: `80`, `8080:80`, `8080:80/udp`, `8000-8002:80-82`, or
/// `published=8080,target=80,protocol=tcp,mode=host`. A range gives several.
pub fn ports(text: &str) -> Result<Vec<v1::PortSpec>, String> {
    if text.contains('=') { long_port(text).map(|port| vec![port]) } else { short_ports(text) }
}

fn short_ports(text: &str) -> Result<Vec<v1::PortSpec>, String> {
    let refuse = || {
        format!("{text:?} is not a published port: write 8080:80, 8080:80/udp or published=8080,target=80")
    };
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = port_protocol(protocol).ok_or_else(refuse)?;
    let (published, target) = match numbers.split_once(':') {
        Some((published, target)) => {
            (Some(range(published).ok_or_else(refuse)?), range(target).ok_or_else(refuse)?)
        }
        None => (None, range(numbers).ok_or_else(refuse)?),
    };
    if published.as_ref().is_some_and(|published| published.len() != target.len()) {
        return Err(format!("{text:?}: both ranges must have the same length"));
    }
    let first = published.map_or(0, |published| *published.start());
    let port = |(offset, target): (u16, u16)| v1::PortSpec {
        protocol,
        mode: v1::port_spec::Mode::Ingress as i32,
        target: target.into(),
        traffic: v1::port_spec::Traffic::Cluster as i32,
        proxy_protocol: false,
        host_ips: Vec::new(),
        published: if first == 0 { 0 } else { u32::from(first) + u32::from(offset) },
    };
    Ok((0..).zip(target).map(port).collect())
}

fn range(text: &str) -> Option<std::ops::RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse::<u16>().ok()?, last.parse::<u16>().ok()?);
    (first >= 1 && last >= first && last - first < MAX_RANGE).then_some(first..=last)
}

fn port_protocol(text: &str) -> Option<i32> {
    match text {
        "tcp" => Some(v1::port_spec::Protocol::Tcp as i32),
        "udp" => Some(v1::port_spec::Protocol::Udp as i32),
        _ => None,
    }
}

fn long_port(text: &str) -> Result<v1::PortSpec, String> {
    let mut port = v1::PortSpec {
        protocol: v1::port_spec::Protocol::Tcp as i32,
        mode: v1::port_spec::Mode::Ingress as i32,
        target: 0,
        published: 0,
        traffic: v1::port_spec::Traffic::Cluster as i32,
        proxy_protocol: false,
        host_ips: Vec::new(),
    };
    for field in text.split(',') {
        let (key, value) = key_value(field)?;
        let number = || {
            value
                .parse::<u16>()
                .ok()
                .filter(|port| *port > 0)
                .map(u32::from)
                .ok_or(format!("{value:?} is not a port"))
        };
        match key.as_str() {
            "published" => port.published = number()?,
            "target" => port.target = number()?,
            "protocol" => {
                port.protocol = port_protocol(&value).ok_or(format!("{value:?} is neither tcp nor udp"))?
            }
            "mode" => {
                port.mode = match value.as_str() {
                    "ingress" => v1::port_spec::Mode::Ingress as i32,
                    "host" => v1::port_spec::Mode::Host as i32,
                    _ => return Err(format!("{value:?} is neither ingress nor host")),
                }
            }
            "traffic" => {
                port.traffic = match value.as_str() {
                    "cluster" => v1::port_spec::Traffic::Cluster as i32,
                    "prefer-local" => v1::port_spec::Traffic::PreferLocal as i32,
                    "local-only" => v1::port_spec::Traffic::LocalOnly as i32,
                    _ => return Err(format!("{value:?} is neither cluster, prefer-local nor local-only")),
                }
            }
            "proxy-protocol" => {
                port.proxy_protocol = match value.as_str() {
                    "v2" => true,
                    "none" => false,
                    _ => {
                        return Err(format!(
                            "{value:?} is neither v2 nor none: there is only version 2 of the PROXY protocol"
                        ));
                    }
                }
            }
            _ => {
                return Err(format!(
                    "{text:?}: unknown key {key:?}; known are published, target, protocol, mode, traffic and proxy-protocol"
                ));
            }
        }
    }
    if port.target == 0 { Err(format!("{text:?} has no target port")) } else { Ok(port) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> String {
        match ports(text) {
            Ok(ports) => ports
                .iter()
                .map(|p| format!("{}:{}:{}:{}", p.published, p.target, p.protocol, p.mode))
                .collect::<Vec<_>>()
                .join(" "),
            Err(error) => error,
        }
    }

    #[test]
    fn ports_take_short_and_long_forms() {
        assert_eq!(shown("80"), "0:80:1:1");
        assert_eq!(shown("8080:80/udp"), "8080:80:2:1");
        assert_eq!(shown("8000-8001:80-81"), "8000:80:1:1 8001:81:1:1");
        assert_eq!(shown("published=8080,target=80,mode=host"), "8080:80:1:2");
        for bad in [
            "",
            "0:80",
            "80:",
            "8080:70000",
            "1-3:1-2",
            "target=x",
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
