//! Copies a directory on its own machine, by connecting a sender to a receiver in another thread.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::{Destination, DetectionMethod, Options, SendError, Sender, receive};

const COPY_NAME: &str = "copy";

/// A copy in progress. Dropping it waits until nothing writes to its directory, which the caller then removes.
pub struct LocalCopy {
    sender: Sender<Cancellable>,
    path: PathBuf,
    // Declared after the sender, whose closed socket ends the receiver.
    _receiver: JoinOnDrop,
}

impl LocalCopy {
    /// Prepares a copy of `volume` in the empty `directory`. Fails unless `keep_free_bytes` remain beside the copy.
    /// Setting `cancelled` makes the current round fail.
    pub fn start(
        volume: &Path,
        directory: &Path,
        keep_free_bytes: u64,
        options: &Options,
        cancelled: Arc<AtomicBool>,
    ) -> Result<Self, SendError> {
        Self::start_as(
            volume,
            Destination { directory, name: COPY_NAME, id: "0", keep_free_bytes, free_up_space: None },
            options,
            cancelled,
        )
    }

    /// Like [`Self::start`], for a copy that gets the name of `to`.
    pub fn start_as(
        volume: &Path,
        to: Destination<'_>,
        options: &Options,
        cancelled: Arc<AtomicBool>,
    ) -> Result<Self, SendError> {
        let Destination { directory, keep_free_bytes, free_up_space, .. } = to;
        let (name, id) = (to.name.to_owned(), to.id.to_owned());
        let failed = |source| SendError::Connection { source };
        let ((sending, receiving), owned) = (UnixStream::pair().map_err(failed)?, directory.to_owned());
        let receiver = thread::Builder::new().name("volume-snapshot".to_owned()).spawn(move || {
            // The sender reports all errors.
            let _ = receive(
                receiving,
                Destination { directory: &owned, name: &name, id: &id, keep_free_bytes, free_up_space },
            );
        });
        let receiver = JoinOnDrop(Some(receiver.map_err(failed)?));
        let sender = Sender::start(volume, Cancellable(sending, cancelled), options)?;
        Ok(Self { sender, path: directory.join(to.name), _receiver: receiver })
    }

    /// Whether [`Self::read_frozen`] has to read the whole volume.
    pub fn reads_everything(&self) -> bool {
        *self.sender.detection_method() != DetectionMethod::Trace
    }

    /// Copies the changes while the writers run, and returns how long it took to read them.
    pub fn catch_up(&mut self) -> Result<Duration, SendError> {
        Ok(self.sender.run_round()?.send_duration)
    }

    /// Reads the remaining changes while all writers are frozen. Call [`Self::store`] after they have resumed.
    pub fn read_frozen(&mut self) -> Result<(), SendError> {
        self.sender.run_frozen_round().map(drop)
    }

    /// Copies the remaining changes after all writers have stopped.
    pub fn run_last_round(&mut self) -> Result<(), SendError> {
        self.sender.run_last_round().map(drop)
    }

    pub fn store(&mut self) -> Result<(), SendError> {
        self.sender.end_interval(None)
    }

    /// Returns the path of the copy, which is as of the last round.
    pub fn finish(self) -> Result<PathBuf, SendError> {
        self.sender.commit().map(|()| self.path)
    }
}

struct Cancellable(UnixStream, Arc<AtomicBool>);

impl Read for Cancellable {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.read(bytes)
    }
}

impl Write for Cancellable {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.1.load(Ordering::Relaxed) { Err(io::Error::other("cancelled")) } else { self.0.write(bytes) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct JoinOnDrop(Option<JoinHandle<()>>);

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        self.0.take().map(JoinHandle::join);
    }
}
