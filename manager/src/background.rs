//! Performs the background work that the core orders, and returns the results to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_errors::chain;
use swarm_manager_core::background::{Work, WorkId, WorkOrder, WorkResult};
use swarm_model::ImageRef;
use tokio::task::{AbortHandle, JoinSet};
use tracing::warn;

use crate::certificates::records::CertificateRecords;
use crate::certificates::{renewal_info, run_attempt};
use crate::images::QueryRegistry;
use crate::operations::Operations;

/// Runs until the manager stops.
pub async fn run(operations: Operations) {
    let engine = &operations.engine;
    let Some(mut orders) = engine.take_work_orders() else { return };
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::<WorkId, AbortHandle>::new());
    let mut records = Arc::new(CertificateRecords::new(engine.clone()));
    loop {
        tokio::select! {
            order = orders.recv() => match order {
                Some(WorkOrder::Start(id, work)) => {
                    let work = perform(operations.clone(), Arc::clone(&records), work);
                    running.insert(id, tasks.spawn(work));
                }
                Some(WorkOrder::Cancel(id)) => running.remove(&id).iter().for_each(AbortHandle::abort),
                Some(WorkOrder::CancelAll) => {
                    (tasks, running) = Default::default();
                    records = Arc::new(CertificateRecords::new(engine.clone()));
                }
                None => return,
            },
            Some(joined) = tasks.join_next_with_id() => {
                // Work that panicked has recorded nothing, so the core starts it again.
                let (task, result) = joined.unwrap_or_else(|error| (error.id(), WorkResult::Done));
                let finished = running.extract_if(.., |_, handle| handle.id() == task).next();
                if let Some((id, _)) = finished {
                    engine.finish_work(id, result);
                }
            }
        }
    }
}

async fn perform(operations: Operations, records: Arc<CertificateRecords>, work: Arc<Work>) -> WorkResult {
    match &*work {
        Work::BackUpCluster(schedule) => operations.back_up_cluster(schedule).await,
        Work::BackUpVolume { volume, schedule, group } => {
            operations.back_up_volume(volume, schedule, *group).await
        }
        Work::Restore { run, may_be_repeated } => operations.continue_restore(run, *may_be_repeated).await,
        Work::Adopt { stack, request } => {
            if let Err(error) = operations.continue_adoption(stack, *request).await {
                warn!(stack, %error, "cannot record a step of an adoption");
            }
            WorkResult::Done
        }
        Work::Certify(view) => {
            run_attempt(&records, view.clone()).await;
            WorkResult::Done
        }
        Work::PollRenewal(record) => renewal_info::poll(&records, record).await,
        Work::ResolveTag { image, stack, queries_registry } => {
            let query = if *queries_registry { QueryRegistry::Yes } else { QueryRegistry::No };
            resolve_tag(&operations, image, stack, query).await.unwrap_or(WorkResult::Done)
        }
        Work::PruneImages(images) => {
            if let Err(error) = operations.images.apply_retention(images.clone()).await {
                warn!(error = chain(&error), "cannot apply the image retention");
            }
            WorkResult::Done
        }
        Work::UpdateDns(update) => crate::certificates::update_addresses(update).await,
        Work::SendAlerts(batch) => {
            crate::alerts::send(batch).await.map_or(WorkResult::Done, WorkResult::AlertsSent)
        }
    }
}

async fn resolve_tag(
    operations: &Operations,
    image: &ImageRef,
    stack: &str,
    query: QueryRegistry,
) -> Option<WorkResult> {
    let images = operations.images.for_stack(stack);
    let found = images.resolve_if_changed(image, query).await.unwrap_or_else(|error| {
        warn!(
            image = image.name,
            error = chain(&error),
            "cannot check whether a followed tag points to a new image"
        );
        None
    })?;
    if !stack.is_empty() && images.has_left_scope_of(stack, &image.name).await.ok()? {
        warn!(
            image = image.name,
            stack,
            "not following a tag of another stack, which a scoped deployer of this stack may not read; \
             add the image to that scope"
        );
        return None;
    }
    Some(WorkResult::TagMoved { image: found.image, platforms: found.platforms })
}
