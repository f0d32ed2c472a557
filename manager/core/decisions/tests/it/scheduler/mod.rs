//! Scheduler tests: text scenarios, and random histories compared with a slow reference scheduler.
mod fixes;
mod random;
mod reference;
mod scenario;
