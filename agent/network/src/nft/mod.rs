//! nf_tables: tables, chains, rules, sets and their elements, written to and read from the kernel.
//!
//! Knows the format of the kernel's interface, not what our tables are for. Rules are built from expressions
//! ([`expression`], [`rule_builder`]), put into tables ([`table`]) and sent in a [`Transaction`], which the kernel takes whole or not at all.

mod changes;
pub mod expression;
pub mod foreign_rules;
pub mod read;
mod rule;
pub mod rule_builder;
pub mod table;
mod transaction;

pub use changes::Changes;
pub use table::{Chain, Element, Family, Field, Ownership, Set, SetValue, Table};
pub use transaction::{Transaction, can_last};

/// The name of the tables of a node and of its overlay networks, in every family.
pub const TABLE: &str = "swarm";
