//! The page over real HTTP, with a made cluster behind it.

mod safety;
mod sample_cluster;
mod screens;
