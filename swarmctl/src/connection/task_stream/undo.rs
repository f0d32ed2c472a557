//! The ID under which nodes keep the data that this command replaces or removes.

use std::sync::{LazyLock, OnceLock};

use swarm_proto::v1;

use crate::display::output::format_duration;

/// Everything that this run of `swarmctl` removes is undone together.
static UNDO_ID: LazyLock<String> = LazyLock::new(|| format!("{:010x}", rand::random::<u64>() >> 24));
/// The ID of an interrupted run that this run continues.
pub static CONTINUED_ID: OnceLock<String> = OnceLock::new();

pub fn undo_id() -> String {
    CONTINUED_ID.get().unwrap_or(&UNDO_ID).to_owned()
}

#[expect(clippy::unnecessary_wraps, reason = "requests have an optional field for it")]
pub fn undo_options(purge: bool) -> Option<v1::UndoOptions> {
    Some(v1::UndoOptions { id: undo_id(), purge })
}

/// Says what became of the data that an import, restore or undo has replaced.
pub fn print_receipt(v1::TrashReceipt { volume, is_kept, retention_ms }: &v1::TrashReceipt) {
    let data = format!("the previous data of volume {volume}");
    match (is_kept, retention_ms) {
        (true, _) => eprintln!("{data} is kept {}", undo_advice(*retention_ms, "")),
        (false, 0) => eprintln!("{data} was purged"),
        (false, _) => eprintln!("warning: {data} was purged, because less than a fifth of its disk is free"),
    }
}

pub fn undo_advice(retention_ms: u64, flags: &str) -> String {
    let time =
        if retention_ms == 0 { String::new() } else { format!(" for {}", format_duration(retention_ms)) };
    format!("in the trash{time}; to undo: swarmctl volume undo --id {}{flags}", undo_id())
}
