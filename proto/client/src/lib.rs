//! The client library of `swarmctl`, the dashboard and the Docker API. It prints nothing.
#![forbid(unsafe_code)]

mod api;
pub mod container;
pub mod control;
pub mod first_placement;
mod project;
pub mod standalone;
pub mod watch;

pub use api::require_supported_format;
pub use api::{Api, is_transient, retry_for};
pub use container::{Container, ContainerState};
pub use project::ProjectState;
pub use watch::Watch;
