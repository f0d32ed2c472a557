//! Conversions between wire types and the model. Conversions from the wire validate everything; conversions to the wire
//! cannot fail.
//!
//! Most conversions are rows of the tables that `tables.rs` explains.

#[macro_use]
mod tables;

mod adoption;
mod container;
mod field;
mod file;
mod health;
mod lifecycle;
mod load_policy;
mod mode;
mod network;
mod node;
mod object;
mod oidc;
mod port;
mod restore;
mod route;
mod session;
mod spec;
mod volume;

use std::fmt;

use swarm_model::SpecError;

pub use field::WireField;
pub use session::FromAgent;

/// An invalid spec, or a message that no correct peer of this version sends. The error text is returned to the caller.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    #[error("incomplete API message (a client bug or a version mismatch): missing required field: {0}")]
    Missing(&'static str),
    #[error("invalid {field} {value:?}")]
    Invalid { field: &'static str, value: String },
    #[error("invalid message between a node and a manager: the {subject} is {size}; the limit is {limit}")]
    TooLarge { subject: &'static str, size: usize, limit: usize },
    #[error(transparent)]
    Spec(#[from] SpecError),
}

/// The maximum number of characters of an invalid value that an error message quotes.
const MAX_QUOTED_CHARS: usize = 128;

fn invalid(field: &'static str, value: impl fmt::Display) -> ConvertError {
    ConvertError::Invalid { field, value: value.to_string().chars().take(MAX_QUOTED_CHARS).collect() }
}

fn check_limit(subject: &'static str, size: usize, limit: usize) -> Result<(), ConvertError> {
    if size > limit { Err(ConvertError::TooLarge { subject, size, limit }) } else { Ok(()) }
}

fn required<T>(field: &'static str, value: Option<T>) -> Result<T, ConvertError> {
    value.ok_or(ConvertError::Missing(field))
}

#[cfg(test)]
mod swarm_specs_tests;
#[cfg(test)]
mod tests;
