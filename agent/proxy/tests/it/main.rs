//! Runs the proxy in this process, with clients and backends on loopback sockets.
#![allow(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod outliers;
mod support;

mod access;
mod backends;
mod forward_auth;
mod limits;
mod origins;
mod passthrough;
mod peers;
mod routing;
mod rules;
mod streams;
mod wake;
