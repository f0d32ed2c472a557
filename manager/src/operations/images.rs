//! Images that operators bring into the cluster's store, or have out of it.

use std::collections::BTreeMap;
use std::future::Future;
use std::io::Read;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use swarm_image::{Digest, Progress, Reference};
use swarm_model::{Image, Principal};
use tokio::sync::mpsc;

use super::{OperationError, Operations};
use crate::images::{HeldLayers, ImageError};

/// Steps of a pull that its watcher has not taken; older ones say nothing that newer ones do not.
const MAX_STEPS: usize = 16;
/// Of an archive, of 1 MiB each.
const MAX_PIECES: usize = 4;
/// Received bytes are told this often.
const STEP_BYTES: u64 = 1 << 20;

/// How far a pull or push is.
#[derive(Debug)]
pub struct Step<T> {
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// With the last step.
    pub result: Option<T>,
}

type Steps<T> = mpsc::Receiver<Result<Step<T>, OperationError>>;

impl Operations {
    /// Brings in every named image of an archive. `source` is read on a thread of its own, and may block.
    ///
    /// # Errors
    /// There is no space for it, the archive is refused, or a name cannot be written.
    pub async fn load_images(
        &self,
        by: Principal,
        source: impl Read + Send + 'static,
    ) -> Result<Vec<Arc<Image>>, OperationError> {
        self.engine.check_space()?;
        Ok(self.images.load(by, source).await?)
    }

    /// Brings in an image that a node has built, under these names, whatever the archive says. It may lack layers that are held.
    ///
    /// # Errors
    /// As [`Self::load_images`]; or it is not one image.
    pub async fn load_built_image(
        &self,
        by: Principal,
        names: Vec<Reference>,
        source: impl Read + Send + 'static,
        held: Option<HeldLayers>,
    ) -> Result<Vec<Arc<Image>>, OperationError> {
        self.engine.check_space()?;
        Ok(self.images.load_built(by, source, names, held).await?)
    }

    /// Brings in an image from its registry. It ends when nobody takes the steps.
    ///
    /// # Errors
    /// There is no space for it. Whatever else is wrong is the last step.
    pub fn pull_image(&self, by: Principal, name: String) -> Result<Steps<Arc<Image>>, OperationError> {
        self.engine.check_space()?;
        let images = self.images.clone();
        Ok(follow(async move |meter| {
            let image = images.pull(by, &name, |step| meter.tell(&step)).await?;
            Ok((image.total_bytes, image))
        }))
    }

    /// Gives an image to its registry, and tells its digest there. It ends when nobody takes the steps.
    pub fn push_image(&self, name: String) -> Steps<Digest> {
        let images = self.images.clone();
        follow(async move |meter| {
            let (digest, bytes) = images.push(&name, |step| meter.tell(&step)).await?;
            Ok((bytes, digest))
        })
    }

    /// An archive, piece by piece. It ends when nobody takes them.
    pub fn save_images(&self, names: Vec<String>) -> mpsc::Receiver<Result<Bytes, OperationError>> {
        let (pieces, taken) = mpsc::channel(MAX_PIECES);
        let images = self.images.clone();
        tokio::spawn(async move {
            if let Err(error) = images.save(&names, pieces.clone()).await {
                let _ = pieces.send(Err(error.into())).await;
            }
        });
        taken
    }
}

/// Does it, for as long as somebody takes the steps. It answers with the bytes of all, too.
fn follow<T: Send + 'static, F>(act: impl FnOnce(Meter<T>) -> F) -> Steps<T>
where
    F: Future<Output = Result<(u64, T), ImageError>> + Send + 'static,
{
    let (steps, taken) = mpsc::channel(MAX_STEPS);
    let acting = act(Meter { steps: steps.clone(), done: Mutex::default() });
    tokio::spawn(async move {
        let done = tokio::select! {
            done = acting => done,
            // Nobody waits for it any more.
            () = steps.closed() => return,
        };
        let last =
            done.map(|(bytes, result)| Step { done_bytes: bytes, total_bytes: bytes, result: Some(result) });
        let _ = steps.send(last.map_err(OperationError::from)).await;
    });
    taken
}

/// Sums up what is told about single blobs.
struct Meter<T> {
    steps: mpsc::Sender<Result<Step<T>, OperationError>>,
    done: Mutex<Done>,
}

#[derive(Default)]
struct Done {
    sizes: BTreeMap<Digest, u64>,
    by_blob: BTreeMap<Digest, u64>,
    told: u64,
}

impl<T> Meter<T> {
    fn tell(&self, progress: &Progress) {
        let mut done = self.done.lock().unwrap_or_else(PoisonError::into_inner);
        let must_tell = match progress {
            Progress::Fetching(blobs) => {
                // After a break those that are missing are told once more.
                done.sizes.extend(blobs.iter().map(|blob| (blob.digest, blob.size)));
                true
            }
            Progress::Received { digest, bytes } => {
                done.by_blob.insert(*digest, *bytes);
                false
            }
            Progress::Stored(_) => true,
        };
        let sum: u64 = done.by_blob.values().sum();
        if must_tell || sum >= done.told + STEP_BYTES {
            done.told = sum;
            // A watcher that is behind sees the next one.
            let total_bytes = done.sizes.values().sum();
            let _ = self.steps.try_send(Ok(Step { done_bytes: sum, total_bytes, result: None }));
        }
    }
}
