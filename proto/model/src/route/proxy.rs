//! The cluster's settings for its HTTP proxies.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{Route, RouteTls};
use crate::{Constraint, FieldChange, HostPort, PortSpec, Protocol};

/// The ranges that Cloudflare publishes at <https://www.cloudflare.com/ips/>.
const CLOUDFLARE_RANGES: &str = "173.245.48.0/20 103.21.244.0/22 103.22.200.0/22 103.31.4.0/22 141.101.64.0/18 \
    108.162.192.0/18 190.93.240.0/20 188.114.96.0/20 197.234.240.0/22 198.41.128.0/17 162.158.0.0/15 104.16.0.0/13 \
    104.24.0.0/14 172.64.0.0/13 131.0.72.0/22 2400:cb00::/32 2606:4700::/32 2803:f800::/32 2405:b500::/32 \
    2405:8100::/32 2a06:98c0::/29 2c0f:f248::/32";
/// The number of characters of an invalid value that an error repeats.
const MAX_QUOTED_CHARS: usize = 80;

/// The proxy settings that the cluster stores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxySettings {
    pub options: ProxyOptions,
    /// Only nodes that satisfy all constraints run the proxy.
    pub constraints: Vec<Constraint>,
    /// The names whose A and AAAA records the leader keeps on healthy proxy nodes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub dns_names: BTreeSet<String>,
    /// Set by a restore, so that a rehearsal does not take the traffic of the original cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_dns_paused: bool,
}

/// The settings that every proxy applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyOptions {
    /// The CDNs and load balancers whose forwarding headers are trusted.
    pub trusted_proxies: Vec<IpNet>,
    /// Whether a connection from a trusted proxy may start with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// The host ports that are forwarded to the proxy.
    pub http_port: u16,
    pub https_port: u16,
}

impl Default for ProxyOptions {
    fn default() -> Self {
        let [http_port, https_port] = Self::DEFAULT_PORTS;
        Self { trusted_proxies: Vec::new(), proxy_protocol: false, http_port, https_port }
    }
}

impl ProxyOptions {
    /// The default host ports for HTTP and HTTPS. In its own network namespace, the proxy always listens on these.
    pub const DEFAULT_PORTS: [u16; 2] = [80, 443];

    /// Returns the host ports for HTTP and HTTPS.
    pub fn ports(&self) -> [HostPort; 2] {
        [self.http_port, self.https_port].map(|published| HostPort { protocol: Protocol::Tcp, published })
    }

    /// Returns the route's URL at these ports, e.g. `https://shop.example.com:8443/api`.
    pub fn url_of(&self, route: &Route) -> String {
        let [http, https] = Self::DEFAULT_PORTS;
        let (scheme, port, default) = match route.tls {
            RouteTls::Off => ("http", self.http_port, http),
            RouteTls::Auto | RouteTls::Secret(_) => ("https", self.https_port, https),
        };
        let port = if port == default { String::new() } else { format!(":{port}") };
        format!("{scheme}://{}{port}{}", route.host, route.path.trim_end_matches('/'))
    }
}

impl ProxySettings {
    /// Every change of the route table carries the trusted proxies to every proxy.
    pub const MAX_TRUSTED_PROXIES: usize = 512;
    pub const MAX_CONSTRAINTS: usize = 64;
    /// Each name costs several requests per minute, of the same rate limit as certificates.
    pub const MAX_DNS_NAMES: usize = 16;
    pub const DNS_TTL_SECONDS: u32 = 60;

    /// Parses IP addresses, CIDR blocks and the word `cloudflare` into a sorted list.
    pub fn parse_trusted_proxies(texts: &[String]) -> Result<Vec<IpNet>, String> {
        let mut ranges = BTreeSet::new();
        for text in texts {
            let text = text.trim();
            if text.eq_ignore_ascii_case("cloudflare") {
                ranges.extend(CLOUDFLARE_RANGES.split(' ').filter_map(|range| range.parse::<IpNet>().ok()));
            } else {
                ranges.insert(parse_trusted_range(text)?);
            }
        }
        Ok(ranges.into_iter().collect())
    }

    /// Checks the rules that need no cluster state.
    pub fn validate(&self) -> Result<(), String> {
        let ProxyOptions { trusted_proxies, proxy_protocol, http_port, https_port } = &self.options;
        let (ports, automatic) = ([http_port, https_port], PortSpec::AUTOMATIC_RANGE);
        let invalid_ports =
            |reason: &str| format!("invalid --proxy-ports {http_port},{https_port}: {reason}");
        Err(if trusted_proxies.len() > Self::MAX_TRUSTED_PROXIES {
            format!("--trusted-proxies exceeds the limit of {} ranges", Self::MAX_TRUSTED_PROXIES)
        } else if self.constraints.len() > Self::MAX_CONSTRAINTS {
            format!("--proxy-constraint exceeds the limit of {} constraints", Self::MAX_CONSTRAINTS)
        } else if self.dns_names.len() > Self::MAX_DNS_NAMES {
            format!(
                "--dns-names exceeds the limit of {} names; point further names at one of them with CNAME records",
                Self::MAX_DNS_NAMES
            )
        } else if let Some(name) = self.dns_names.iter().find(|it| !is_dns_name(it)) {
            format!("invalid --dns-names entry {name:?}: use a name such as example.com or *.example.com")
        } else if *proxy_protocol && trusted_proxies.is_empty() {
            "the PROXY protocol needs trusted proxies; set --trusted-proxies, or --proxy-protocol false"
                .to_owned()
        } else if ports.contains(&&0) || http_port == https_port {
            invalid_ports("must be two different ports from 1 to 65535")
        } else if ports.into_iter().any(|port| automatic.contains(port)) {
            let (first, last) = automatic.into_inner();
            invalid_ports(&format!("ports {first} to {last} are assigned to services automatically"))
        } else {
            return Ok(());
        })
    }

    /// Returns the settings that differ in `after`, by the names of their flags.
    pub fn changes(&self, after: &Self) -> Vec<FieldChange> {
        let fields = |Self { options, constraints, dns_names, is_dns_paused }: &Self| {
            [
                ("proxy-ports", format!("{},{}", options.http_port, options.https_port)),
                ("proxy-protocol", options.proxy_protocol.to_string()),
                ("proxy-constraint", join(constraints)),
                ("trusted-proxies", join(&options.trusted_proxies)),
                ("dns-names", join(&Vec::from_iter(dns_names))),
                ("dns-paused", is_dns_paused.to_string()),
            ]
        };
        let changed = fields(self).into_iter().zip(fields(after)).filter(|(old, new)| old != new);
        changed.map(|((name, old), (_, new))| FieldChange::new(name, old, new)).collect()
    }
}

/// The limit on the length leaves space for the label of the ownership record.
fn is_dns_name(name: &str) -> bool {
    let domain = name.strip_prefix("*.").unwrap_or(name);
    let is_label = |it: &str| {
        (1..=63).contains(&it.len()) && it.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
    };
    name.len() <= 230
        && domain.contains('.')
        && domain.split('.').all(is_label)
        && domain.parse::<std::net::IpAddr>().is_err()
}

fn join(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Rejects a block with host bits, because its author may have meant to trust only that address.
fn parse_trusted_range(text: &str) -> Result<IpNet, String> {
    let shown: String = text.chars().take(MAX_QUOTED_CHARS).collect();
    let invalid = |reason: &str| format!("invalid trusted proxy {shown:?}: {reason}");
    let range = text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    let range = range.ok_or_else(|| invalid("must be an IP address, a CIDR block or cloudflare"))?;
    if range.addr().to_canonical() != range.addr() {
        return Err(invalid("write an IPv4 address without the prefix ::ffff:"));
    }
    if range.trunc() != range {
        return Err(invalid(&format!(
            "use {} for the address, or {} for its network",
            range.addr(),
            range.trunc()
        )));
    }
    Ok(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str) -> Result<Vec<IpNet>, String> {
        ProxySettings::parse_trusted_proxies(&list.split(',').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn trusted_proxies_are_addresses_blocks_or_cloudflare() {
        let ranges = parse("2001:db8::1, 10.0.0.0/8,192.0.2.1,10.0.0.0/8").unwrap();
        assert_eq!(join(&ranges), "10.0.0.0/8, 192.0.2.1/32, 2001:db8::1/128");
        assert_eq!(parse("Cloudflare,cloudflare").unwrap().len(), 22);
        for invalid in ["", "cdn.example.com", "10.0.0.0/33", "10.0.0.5/8", "::ffff:10.0.0.1", "10.0.0.1:80"]
        {
            assert!(parse(invalid).unwrap_err().starts_with("invalid trusted proxy"), "{invalid}");
        }
    }

    #[test]
    fn a_url_names_only_a_port_that_is_not_the_default() {
        let secure = Route::new("a.test", "/api", 1);
        let plain = Route { tls: RouteTls::Off, ..Route::new("a.test", "/", 1) };
        for (http_port, https_port, expected) in [
            (80, 443, ["http://a.test", "https://a.test/api"]),
            (8080, 8443, ["http://a.test:8080", "https://a.test:8443/api"]),
            (443, 80, ["http://a.test:443", "https://a.test:80/api"]),
        ] {
            let options = ProxyOptions { http_port, https_port, ..ProxyOptions::default() };
            assert_eq!([&plain, &secure].map(|route| options.url_of(route)), expected);
        }
    }
}
