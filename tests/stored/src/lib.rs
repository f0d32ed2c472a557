//! Checks that this version reads the data that earlier releases stored, without losing a value.
//!
//! There are three kinds of fixtures in `data/`. The data of a release is never edited or recorded again.
//!
//! - `format-N.tar.gz` is a [`Recording`]: the files of a real cluster of the release with state format N. Tests open them
//!   through the product's own code. `tools/record-stored` makes the recording of a new format. The keys and certificates
//!   in a recording belong to that throw-away cluster.
//! - `samples/NAME.txt` holds encoded values of one stored type, with every field and variant that the type can reach.
//!   See [`check_samples`].
//! - `released-N.txt` lists the tables, fields and variants of the previous release's state format N, which must not change.
//!
//! Most stored types are private, so their tests are in their own crates. All have `stored_` in their name, and none needs root:
//! `cargo test --workspace stored_`.
#![forbid(unsafe_code)]

mod generator;
mod recording;
mod samples;
mod tree;

use std::path::{Path, PathBuf};

pub use recording::{Recording, assert_json_kept, entries, recorded_formats, recordings, recordings_since};
pub use samples::{Encoding, check_samples};
pub use tree::UntypedValue;

fn data_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data")
}
