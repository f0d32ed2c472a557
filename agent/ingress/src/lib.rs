//! The HTTP and HTTPS proxy that serves routes.
//!
//! [`main`] runs the supervisor or the sandboxed proxy. [`Proxy`] is the proxy alone and needs no privileges.
#![forbid(unsafe_code)]

pub mod protocol;

mod process;

mod proxy;

mod control;
mod limits;
mod routing;

mod client;
mod connection;
mod request;

mod certificates;
mod endpoint;
mod log;
mod traffic;

pub use limits::Limits;
pub use process::{ARGUMENT, main};
pub use proxy::{Config, Listeners, Proxy};
