//! Checks that the manager directories and cluster backups of earlier releases load without losing data.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod files;
mod format_0;
mod manager;
mod recorded_values;
mod released_formats;
mod three_managers;
mod upgrade;

use swarm_model::STATE_FORMAT;

/// No release has one of the formats 1 to 11.
#[test]
fn stored_data_of_every_format_is_recorded() {
    let formats: Vec<u32> = [0].into_iter().chain(12..=STATE_FORMAT).collect();
    assert_eq!(swarm_stored::recorded_formats(), formats, "next: sudo tools/record-stored");
}
