//! Reaches a cluster: contexts and logins, the TLS and SSH transports, and the calls that commands share.

pub mod certificate_renewal;
pub mod client;
pub mod config_directory;
pub mod context;
pub mod docker_login;
pub mod local_node;
pub mod oidc;
pub mod registry_auth;
pub mod selection_variables;
pub mod ssh;
pub mod task_stream;
pub mod token_login;
pub mod wait_until;
