//! The HTTP and HTTPS proxy that serves routes.
//!
//! [`main`] runs the supervisor or the sandboxed proxy. [`Proxy`] is the proxy alone and needs no privileges.
#![forbid(unsafe_code)]

pub mod protocol;

mod process;

mod proxy;

mod connection;
mod control;
mod request;

mod client;
mod shared;
mod tls_acceptor;

mod certificates;
mod connection_counter;
mod routing;

mod balance;
mod demand;
mod endpoint;
mod log;
mod rules;
mod traffic;

mod backend_tls;
mod upload;

mod interim;
mod limits;
mod origin;
mod path;
mod request_body;
mod shards;
mod socket;

pub use backend_tls::AnyCertificate;
pub use limits::Limits;
pub use process::{SUBCOMMAND, main};
pub use proxy::{Listeners, Proxy, ProxyConfig};
