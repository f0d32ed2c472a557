//! Tests the dashboard over real HTTP, against a fake cluster.

mod applications;
mod safety;
mod sample_cluster;
mod screens;
mod terminal;
mod xterm_download;
