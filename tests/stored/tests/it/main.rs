//! Manager directories and cluster backups of earlier releases are opened whole.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod manager;
mod meaning;
mod released_formats;

use swarm_model::STATE_FORMAT;

/// Recordings began with this format. `manager/core/tests/data/format-0.txt` has the first one.
const FIRST_RECORDED_FORMAT: u32 = 12;

#[test]
fn stored_data_of_every_format_is_recorded() {
    let formats: Vec<u32> = (FIRST_RECORDED_FORMAT..=STATE_FORMAT).collect();
    assert_eq!(swarm_stored::recorded_formats(), formats, "next: sudo tools/record-stored");
}
