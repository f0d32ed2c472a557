//! Copies a directory to another machine while programs write in it.
//!
//! [`Sender::round`] copies everything, and then again and again what changed meanwhile. Once a round is short, the programs
//! stop, [`Sender::last_round`] sends the rest, and [`Sender::commit`] gives the copy its name. At any moment one of the two
//! sides has all of it: the sender's is never touched, the receiver's gets its name when it is complete and on its disk.
//!
//! Or the copy follows its volume ([`hold`]): every few seconds the programs stand still for some milliseconds
//! ([`Sender::still_round`]), and it becomes what the volume was then. It is never half of one moment and half of another.
//!
//! It knows nothing of clusters, services or who owns a volume. Root is needed on both sides.

#![deny(unsafe_code)]

mod sender;
pub use sender::{Find, Method, Options, Round, SendError, Sender};

mod progress;
pub use progress::{Next, Progress, SHORT_ROUND, Stage, next, pause};

mod receiver;
pub use partial_copy::Destination;
pub use receiver::{ReceiveError, incoming_name, receive, remove_leftovers};

mod warm_copy;
pub use warm_copy::{delete_copies, drop_copy, held_moment, hold, take_over};

mod partial_copy;
mod protocol;
pub use protocol::Moment;

mod attributes;
mod renames;
mod tree;

mod dirty_blocks;
mod extents;
#[allow(unsafe_code, reason = "asks the file system where a file is")]
mod fiemap;
mod hashes;
mod memory_budget;
pub use memory_budget::Memory;
mod trace;
