//! The address under which clients show a published port, so that all views show the same one.

use swarm_model::{PortRange, Protocol};

use crate::v1;

/// Well-known ports of protocols other than HTTP, which are printed without a URL scheme.
const NON_HTTP_PORTS: [u16; 12] = [21, 22, 25, 53, 1883, 3306, 5432, 5672, 6379, 9092, 11211, 27017];

/// Returns the likely start of the ports' URL, e.g. `http://`, or an empty string.
pub fn url_scheme(range: &PortRange<'_>) -> &'static str {
    let port = range.first;
    match port.target {
        _ if port.protocol == Protocol::Udp => "udp://",
        _ if port != range.last => "",
        443 | 8443 => "https://",
        target if NON_HTTP_PORTS.contains(&target) => "",
        _ => "http://",
    }
}

/// Returns the address of the first ready node by hostname, so that the choice is stable.
pub fn node_address(nodes: &[v1::Node]) -> Option<&str> {
    let ready = nodes.iter().filter(|node| node.state() == v1::NodeState::Ready);
    let engine = ready.filter_map(|node| node.engine.as_ref()).min_by_key(|engine| &engine.hostname)?;
    Some(&engine.data_address)
}
