//! The side that has a job done: a process is begun for it, and forgotten when it does not answer.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use crate::names::Backup;
use crate::protocol::{HEAD_BYTES, Kind};
use crate::{Job, Made, worker};

/// For the destination to answer at all. A store in trouble is asked again for half a minute.
const BEGIN_LIMIT: Duration = Duration::from_secs(60);
/// For the next piece to be taken or to come; and for the last ones to be on the destination's disks.
const SILENCE_LIMIT: Duration = Duration::from_secs(600);

/// A worker at its job. Dropped, it is killed, and what it has not finished is not there.
pub struct Worker {
    _process: Child,
    hears: ChildStdin,
    says: ChildStdout,
    /// What it said when it began.
    begun: Bytes,
}

impl Worker {
    /// Returns when the destination has answered. This program is the worker's, too: see [`worker::main`].
    ///
    /// # Errors
    /// The destination is not there, does not answer, or is not to be used; the text is for operators.
    pub async fn begin(job: &Job) -> io::Result<Self> {
        let mut process = Command::new("/proc/self/exe")
            .arg(worker::ARGUMENT)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .current_dir("/")
            .kill_on_drop(true)
            .spawn()?;
        let piped = || io::Error::other("internal error: cannot open the pipes to the backup process");
        let hears = process.stdin.take().ok_or_else(piped)?;
        let says = process.stdout.take().ok_or_else(piped)?;
        let mut worker = Self { _process: process, hears, says, begun: Bytes::new() };
        worker.say(Kind::Begin, &serde_json::to_vec(job)?).await?;
        match timeout(BEGIN_LIMIT, worker.hear()).await {
            Ok(begun) => worker.begun = begun?.1,
            Err(_) => return Err(silent(BEGIN_LIMIT)),
        }
        Ok(worker)
    }

    /// The backup that comes; for who asked for one.
    ///
    /// # Errors
    /// It asked for something else.
    pub fn found(&self) -> io::Result<Backup> {
        Ok(serde_json::from_slice(&self.begun)?)
    }

    /// The next piece of an archive that is to be kept.
    ///
    /// # Errors
    /// Nothing comes of it; the text is for operators.
    pub async fn give(&mut self, piece: &[u8]) -> io::Result<()> {
        self.say(Kind::Piece, piece).await
    }

    /// Ends the archive. Returns when the backup is durable and was listed and read back.
    ///
    /// # Errors
    /// Nothing comes of it; the text is for operators.
    pub async fn finish(mut self) -> io::Result<Made> {
        self.say(Kind::End, &[]).await?;
        // The worker sends empty pieces while it reads the backup back, which can take hours.
        loop {
            let (kind, made) =
                timeout(SILENCE_LIMIT, self.hear()).await.map_err(|_| silent(SILENCE_LIMIT))??;
            if kind == Kind::End {
                return Ok(serde_json::from_slice(&made)?);
            }
        }
    }

    /// The next piece of what was asked for; `None`: that was all, and it is as it was kept.
    ///
    /// # Errors
    /// It is damaged, or does not come; the text is for operators.
    pub async fn take(&mut self) -> io::Result<Option<Bytes>> {
        let (kind, bytes) =
            timeout(SILENCE_LIMIT, self.hear()).await.map_err(|_| silent(SILENCE_LIMIT))??;
        Ok(Some(bytes).filter(|_| kind != Kind::End))
    }

    /// All backups, the oldest first.
    ///
    /// # Errors
    /// As [`Self::take`].
    pub async fn list(mut self) -> io::Result<Vec<Backup>> {
        let mut all = Vec::new();
        while let Some(backup) = self.take().await? {
            all.push(serde_json::from_slice(&backup)?);
        }
        Ok(all)
    }

    async fn say(&mut self, kind: Kind, bytes: &[u8]) -> io::Result<()> {
        let head = kind.head(bytes.len())?;
        let said = async {
            self.hears.write_all(&head).await?;
            self.hears.write_all(bytes).await
        };
        match timeout(SILENCE_LIMIT, said).await {
            Ok(Ok(())) => Ok(()),
            // It has ended, and said why.
            Ok(Err(error)) => match timeout(BEGIN_LIMIT, self.hear()).await {
                Ok(Err(reason)) => Err(reason),
                Ok(Ok(_)) | Err(_) => Err(error),
            },
            Err(_) => Err(silent(SILENCE_LIMIT)),
        }
    }

    async fn hear(&mut self) -> io::Result<(Kind, Bytes)> {
        let mut head = [0; HEAD_BYTES];
        let ended = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("the backup process was killed"),
            _ => error,
        };
        self.says.read_exact(&mut head).await.map_err(ended)?;
        let (kind, length) = Kind::of_head(head)?;
        let mut bytes = vec![0; length];
        self.says.read_exact(&mut bytes).await.map_err(ended)?;
        match kind {
            Kind::Failure => Err(io::Error::other(String::from_utf8_lossy(&bytes).into_owned())),
            Kind::Begin | Kind::Piece | Kind::End => Ok((kind, bytes.into())),
        }
    }
}

fn silent(limit: Duration) -> io::Error {
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!(
            "the backup destination did not respond for {} s; check that its server is reachable",
            limit.as_secs()
        ),
    )
}
