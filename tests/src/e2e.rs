//! The multi-host harness: real `swarmd` and `swarmctl` processes, with a network namespace per node.
//!
//! All that a test creates has the test's unique name, and is removed with its [`Cluster`], even after a panic.

mod browser;
mod cluster;
mod command;
mod disk;
mod far_laptop;
pub mod frames;
mod fuse;
mod http;
mod image;
mod laptop;
mod leaks;
mod leftovers;
mod process;
mod registry;
mod routes;
mod servers;
mod ui_server;
mod wait;

pub use browser::Browser;
pub use cluster::{Cluster, Options, TaskRow, cgroup_name, connect, name_prefix, unique_name};
pub use command::{Arguments, Output};
pub use disk::SmallDisk;
pub use far_laptop::FarLaptop;
pub use fuse::FuseServer;
pub use http::{DemoLoad, get, get_from, get_path, probe, status, try_get};
pub use image::{Archive, append, busybox_image, demo_image};
pub use laptop::Laptop;
pub use leaks::{cgroups_named, container_directories};
pub use leftovers::{Leftovers, unmount_and_remove};
pub use process::{
    KillOnDrop, binary, children, find_binary, in_netns, kill, output, parent_pid, require_root, signal,
};
pub use registry::{Registry, USER};
pub use routes::{RouteClient, RouteLoad, RouteResponse, proxy_pids, request_burst};
pub use servers::Servers;
pub use ui_server::UiServer;
pub use wait::{back_off, ensure, eventually, poll_until};
