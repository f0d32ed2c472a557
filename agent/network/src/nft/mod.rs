//! Writes and reads nf_tables objects in the kernel's wire format: tables, chains, rules, sets and set elements.
//!
//! Rules are built from expressions ([`expression`], [`rule_builder`]), put into tables ([`table`]) and sent in a
//! [`Transaction`], which the kernel applies atomically.

mod changes;
pub mod expression;
pub mod foreign_rules;
pub mod read;
mod rule;
pub mod rule_builder;
pub mod table;
mod transaction;

pub use changes::{SetChanges, delete_expiring};
pub use table::{Chain, Element, Family, Field, Ownership, Set, SetValue, Table};
pub use transaction::{Transaction, supports_persistent_tables};

/// The name of swarmd's nftables table, in every table family and network namespace.
pub const TABLE: &str = "swarm";
