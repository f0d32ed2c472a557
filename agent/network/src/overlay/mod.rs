//! Overlay networks, which connect tasks across nodes, and their service addresses.
//!
//! A task has one interface per network in addition to its gateway interface. A connection to a service address is
//! translated to a backend inside the client's namespace ([`balancer`]), so a network ([`segment`]) only carries
//! traffic between tasks.

mod balancer;
mod balancer_rules;
mod desired;
mod dns_sockets;
mod member;
mod networks;
mod primary;
mod report;
mod segment;
mod underlay;

pub use desired::Overlay;
pub use dns_sockets::DnsSockets;
pub use member::{FlowCleanup, OverlayMember, RemovedMember};
pub use networks::Overlays;
pub use primary::{Uplink, remove_primary_tables};
pub use report::OverlayReport;
pub use segment::overlay_address;
pub use underlay::{MIN_IPV6_MTU, Underlay, VxlanParams};
