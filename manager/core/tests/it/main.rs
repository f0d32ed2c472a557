//! The crate from outside: the scheduler's scenarios, and whole clusters in one thread under one seed.

mod backups;
mod checks;
mod data;
mod departures;
mod dependencies;
mod files;
mod formats;
mod global;
mod guests;
mod identity;
mod jobs;
mod leadership;
mod lifecycle;
mod members;
mod networks;
mod overview;
mod recovery;
mod restarts;
mod scheduler;
mod sim;
mod spread;
mod stacks;
mod updates;
mod visits;
mod volumes;
mod warm_copies;
