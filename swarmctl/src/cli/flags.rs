//! The flags of `service create`, `service update` and `run`, and how they change a spec.

mod create;
mod health;
mod mode;
mod table;
mod task;
mod update;

pub use create::CreateFlags;
pub use mode::{Mode, scale};
pub use update::UpdateFlags;
