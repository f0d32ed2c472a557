//! Shared by the tests of all crates: visible skips and bounded waits.

mod deadline;
mod process;
mod skip;

pub use deadline::{Deadline, SetOnDrop, wait_until};
pub use process::{BoundedChild, BoundedReader, run_bounded};
pub use skip::{Missing, require_program, shared_data, skip};
