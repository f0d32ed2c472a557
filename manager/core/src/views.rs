//! Objects and errors as operators see them, and the lookup of objects by name or id.

mod error;
mod leader_view;
pub(crate) mod lookup;
mod objects;
pub(crate) mod wording;

pub use error::{ApiError, Kind};
pub(crate) use leader_view::LeaderView;
pub use objects::*;
