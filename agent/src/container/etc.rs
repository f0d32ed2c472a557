//! Generates a container's /etc/hosts and /etc/resolv.conf, which depend on the node and its network.

use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use swarm_model::ContainerSpec;

/// The file in which systemd-resolved lists its upstream servers.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// The DNS servers to use if a container can reach none of the node's servers, as in Docker.
const FALLBACK_DNS_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(8, 8, 8, 8), Ipv4Addr::new(8, 8, 4, 4)];

/// Generates /etc/hosts from loopback, the spec's extra hosts and the host name. `host-gateway` resolves to `node`.
pub(crate) fn hosts_file(
    hostname: &str,
    address: Ipv4Addr,
    extra: &[(String, String)],
    node: Ipv4Addr,
) -> String {
    let mut text = String::from(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
         ff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n",
    );
    let node = node.to_string();
    for (name, address) in extra {
        let address = if address == ContainerSpec::HOST_GATEWAY { &node } else { address };
        let _ = writeln!(text, "{address}\t{name}");
    }
    // As in Docker, a fully qualified host name also resolves by its first label.
    let _ = match hostname.split_once('.') {
        Some((short, _)) => writeln!(text, "{address}\t{hostname} {short}"),
        None => writeln!(text, "{address}\t{hostname}"),
    };
    text
}

/// Generates a container's /etc/resolv.conf from the node's file and the spec's DNS settings.
pub(crate) fn resolv_conf(spec: &ContainerSpec) -> String {
    let node_conf = match spec.host_network {
        true => fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
        false => node_resolv_conf(),
    };
    with_overrides(&node_conf, spec)
}

/// Like [`resolv_conf`], but uses the node's embedded DNS server, which resolves service names and forwards other
/// queries. As in Docker, a name is tried as is before search domains are appended.
pub(crate) fn embedded_dns_resolv_conf(spec: &ContainerSpec) -> String {
    with_embedded_dns(&resolv_conf(spec), has_ndots(spec))
}

fn with_embedded_dns(text: &str, has_ndots: bool) -> String {
    let kept = text.lines().filter(|line| !line.trim_start().starts_with("nameserver"));
    let mut text: String = kept.map(|line| format!("{line}\n")).collect();
    let _ = writeln!(text, "nameserver 127.0.0.11");
    if !has_ndots {
        text.push_str("options ndots:0\n");
    }
    text
}

pub(crate) fn has_ndots(spec: &ContainerSpec) -> bool {
    spec.dns_options.iter().any(|option| option.starts_with("ndots:"))
}

fn with_overrides(node_conf: &str, spec: &ContainerSpec) -> String {
    // `domain` is the legacy keyword for a single search domain.
    let overrides = [
        (["nameserver", "nameserver"], &spec.dns),
        (["search", "domain"], &spec.dns_search),
        (["options", "options"], &spec.dns_options),
    ];
    let is_replaced = |line: &&str| {
        let word = line.split_whitespace().next().unwrap_or_default();
        overrides.iter().any(|(words, list)| !list.is_empty() && words.contains(&word))
    };
    let mut text: String =
        node_conf.lines().filter(|line| !is_replaced(line)).map(|line| format!("{line}\n")).collect();
    for server in &spec.dns {
        let _ = writeln!(text, "nameserver {server}");
    }
    for (word, list) in [("search", &spec.dns_search), ("options", &spec.dns_options)] {
        // In Docker, `.` means an empty list.
        if !list.is_empty() && *list != ["."] {
            let _ = writeln!(text, "{word} {}", list.join(" "));
        }
    }
    text
}

/// Returns the node's resolv.conf. Containers cannot reach loopback servers, so upstream or public ones replace them.
fn node_resolv_conf() -> String {
    let node_conf = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    match without_loopback(&node_conf) {
        Some(text) => text,
        None => fs::read_to_string(SYSTEMD_RESOLV_CONF)
            .ok()
            .and_then(|text| without_loopback(&text))
            .unwrap_or_else(|| with_fallback_servers(&node_conf)),
    }
}

/// Removes the loopback servers from a resolv.conf. Returns `None` if no server is left.
fn without_loopback(text: &str) -> Option<String> {
    let server = |line: &str| line.trim().strip_prefix("nameserver").map(str::trim).map(str::to_owned);
    let is_loopback = |server: &str| {
        let address = server.split('%').next().unwrap_or(server);
        address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    };
    let kept = text.lines().filter(|line| !server(line).is_some_and(|server| is_loopback(&server)));
    let mut has_server = false;
    let mut filtered = String::new();
    for line in kept {
        has_server |= server(line).is_some();
        filtered.push_str(line);
        filtered.push('\n');
    }
    has_server.then_some(filtered)
}

/// Combines the node's search domains and options with public DNS servers.
fn with_fallback_servers(text: &str) -> String {
    let mut conf: String =
        FALLBACK_DNS_SERVERS.iter().map(|server| format!("nameserver {server}\n")).collect();
    for line in text.lines().filter(|line| line.starts_with("search") || line.starts_with("options")) {
        conf.push_str(line);
        conf.push('\n');
    }
    conf
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_resolvers_are_left_out() {
        let text = "# by hand\nnameserver 127.0.0.53\nnameserver 10.0.0.2\nsearch example.org\n";
        assert_eq!(without_loopback(text).unwrap(), "# by hand\nnameserver 10.0.0.2\nsearch example.org\n");
        assert_eq!(without_loopback("nameserver 127.0.0.53\nnameserver ::1\n"), None);
        let expect = "nameserver 8.8.8.8\nnameserver 8.8.4.4\nsearch example.org\n";
        assert_eq!(with_fallback_servers("nameserver 127.0.0.53\nsearch example.org\n"), expect);
    }

    #[test]
    fn dns_settings_of_the_spec_override_those_of_the_node() {
        let node_conf = "nameserver 10.0.0.2\nsearch example.org\noptions ndots:1\n";
        let list = |text: &str| vec![text.to_owned()];
        let spec = ContainerSpec { dns: list("1.1.1.1"), dns_search: list("."), ..Default::default() };
        assert_eq!(with_overrides(node_conf, &spec), "options ndots:1\nnameserver 1.1.1.1\n");
        let spec = ContainerSpec { dns_options: list("ndots:5"), ..Default::default() };
        assert_eq!(
            with_overrides(node_conf, &spec),
            "nameserver 10.0.0.2\nsearch example.org\noptions ndots:5\n"
        );
    }

    #[test]
    fn a_task_with_networks_uses_only_the_embedded_dns_server() {
        let text = "nameserver 10.0.0.2\nsearch example.org\nnameserver 10.0.0.3\n";
        let expect = "search example.org\nnameserver 127.0.0.11\noptions ndots:0\n";
        assert_eq!(with_embedded_dns(text, false), expect);
    }

    #[test]
    fn the_hosts_file_lists_the_container_and_its_extra_hosts() {
        let extra = [("host", "host-gateway"), ("db", "10.0.0.9")];
        let extra = extra.map(|(name, address)| (name.to_owned(), address.to_owned()));
        let text = hosts_file("web", Ipv4Addr::new(10, 192, 4, 11), &extra, Ipv4Addr::new(192, 0, 2, 1));
        assert!(text.starts_with("127.0.0.1\tlocalhost\n"), "{text}");
        assert!(text.ends_with("192.0.2.1\thost\n10.0.0.9\tdb\n10.192.4.11\tweb\n"), "{text}");
        let text = hosts_file("mail.example.test", Ipv4Addr::new(10, 0, 0, 2), &[], Ipv4Addr::LOCALHOST);
        assert!(text.ends_with("10.0.0.2\tmail.example.test mail\n"), "{text}");
    }
}
