//! Tests the orchestrator in a simulated cluster, with readable text scenarios and random walks with invariants.

mod checks;
mod random_walk;
mod scenarios;
mod script;
mod spec;
mod world;
