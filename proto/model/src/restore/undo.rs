//! Predicts whether a node can keep the data that a restore replaces.

/// What a node reports about one volume before its restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UndoFacts {
    /// The node's ID and the device number.
    pub disk: (String, u64),
    /// How much more may be written before the trash is emptied. `None` if the disk is that full already.
    pub spare_bytes: Option<u64>,
    pub incoming_bytes: u64,
    pub has_data: bool,
    pub is_trash_enabled: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndoForecast {
    NothingToKeep,
    Kept,
    TrashDisabled,
    LacksSpace,
}

/// Lack of space also purges the data of earlier steps, so everything that `all` bring to the same disk counts.
pub fn forecast_undo<'a>(volume: &UndoFacts, all: impl Iterator<Item = &'a UndoFacts>) -> UndoForecast {
    let incoming =
        all.filter(|it| it.disk == volume.disk).map(|it| it.incoming_bytes).fold(0, u64::saturating_add);
    if !volume.has_data {
        UndoForecast::NothingToKeep
    } else if !volume.is_trash_enabled {
        UndoForecast::TrashDisabled
    } else if volume.spare_bytes < Some(incoming) {
        UndoForecast::LacksSpace
    } else {
        UndoForecast::Kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_on_one_disk_share_its_spare_space() {
        for (device, spare_bytes, expected) in [
            (1, Some(12), UndoForecast::Kept),
            (1, Some(11), UndoForecast::LacksSpace),
            (2, Some(6), UndoForecast::Kept),
            (2, None, UndoForecast::LacksSpace),
        ] {
            let all = [1, device].map(|it| UndoFacts {
                disk: (String::new(), it),
                spare_bytes,
                incoming_bytes: 6,
                has_data: true,
                is_trash_enabled: true,
            });
            assert_eq!(forecast_undo(&all[0], all.iter()), expected);
        }
    }
}
