//! Locks for volumes whose whole content is being replaced or moved away. Two such operations at once would lose data,
//! and so would a container that starts during the swap.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

#[derive(Debug, Clone, Default)]
pub struct VolumeLocks(Arc<(Mutex<LockState>, Condvar)>);

#[derive(Debug, Default)]
struct LockState {
    exclusive_locks: BTreeMap<String, LockPurpose>,
    /// The number of containers that are about to mount each volume.
    starting_counts: BTreeMap<String, usize>,
    swapping_volumes: BTreeSet<String>,
    /// The locked volumes with which a container has started. It may have written data, even if it has exited again.
    used_volumes: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockPurpose {
    Import,
    Move,
}

#[derive(Debug)]
pub struct VolumeLock {
    locks: VolumeLocks,
    volume: String,
}

impl VolumeLocks {
    /// Locks a volume. Fails with a message for operators if an import or move already holds the lock.
    pub fn acquire(&self, volume: &str, purpose: LockPurpose) -> io::Result<VolumeLock> {
        let state = &mut self.0.0.lock().exclusive_locks;
        match state.get(volume) {
            Some(LockPurpose::Import) => {
                Err(io::Error::other(format!("an import into volume {volume} is in progress")))
            }
            Some(LockPurpose::Move) => {
                Err(io::Error::other(format!("volume {volume} is being moved to another node")))
            }
            None => {
                state.insert(volume.to_owned(), purpose);
                Ok(VolumeLock { locks: self.clone(), volume: volume.to_owned() })
            }
        }
    }
}

impl VolumeLocks {
    /// Marks volumes as used by a starting container. Blocks while the content of one of them is being replaced.
    pub fn mark_starting(&self, volumes: Vec<String>) -> StartGuard {
        let (state, swap_done) = &*self.0;
        let mut state = state.lock();
        swap_done
            .wait_while(&mut state, |state| volumes.iter().any(|it| state.swapping_volumes.contains(it)));
        volumes.iter().for_each(|volume| *state.starting_counts.entry(volume.clone()).or_default() += 1);
        let locked: Vec<_> =
            volumes.iter().filter(|it| state.exclusive_locks.contains_key(*it)).cloned().collect();
        state.used_volumes.extend(locked);
        StartGuard { locks: self.clone(), volumes }
    }
}

impl VolumeLock {
    /// Delays the start of containers with the volume. Fails with a message for operators if one has started
    /// since the volume was locked.
    pub fn block_starts(&self) -> io::Result<SwapGuard<'_>> {
        let mut state = self.locks.0.0.lock();
        if state.starting_counts.contains_key(&self.volume) || state.used_volumes.contains(&self.volume) {
            return Err(io::Error::other(format!(
                "volume {} is in use by a starting task: nothing was changed",
                self.volume
            )));
        }
        state.swapping_volumes.insert(self.volume.clone());
        Ok(SwapGuard(self))
    }
}

#[derive(Debug)]
pub struct SwapGuard<'a>(&'a VolumeLock);

impl Drop for SwapGuard<'_> {
    fn drop(&mut self) {
        let (state, swap_done) = &*self.0.locks.0;
        state.lock().swapping_volumes.remove(&self.0.volume);
        swap_done.notify_all();
    }
}

impl Drop for VolumeLock {
    fn drop(&mut self) {
        let mut state = self.locks.0.0.lock();
        state.exclusive_locks.remove(&self.volume);
        state.used_volumes.remove(&self.volume);
    }
}

/// Marks volumes as used by a starting container until it is dropped.
#[derive(Debug)]
pub struct StartGuard {
    locks: VolumeLocks,
    volumes: Vec<String>,
}

impl Drop for StartGuard {
    fn drop(&mut self) {
        let mut state = self.locks.0.0.lock();
        for volume in &self.volumes {
            if let Some(count) = state.starting_counts.get_mut(volume) {
                *count -= 1;
                if *count == 0 {
                    state.starting_counts.remove(volume);
                }
            }
        }
    }
}
