//! `adopt --replace`: removes the cluster's stack and volumes, and brings them back if the move fails.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use swarm_model::AdoptionPhase;

use super::plan::Plan;
use super::source::Source;
use crate::cli::{DeployArgs, StackSpecArgs, TrashSelection, UndoArgs, WaitArgs};
use crate::commands::compose::down::remove_volumes;
use crate::commands::stack::plan::dry_run;
use crate::commands::stack::removal;
use crate::commands::volume::{trash, undo};
use crate::connection::client::Client;
use crate::deploy::apply::{self, ExitedServicePolicy};
use crate::deploy::progress::FollowUntil;
use crate::failure::{Failure, Result};

#[derive(Default)]
pub struct Replacement {
    /// Deploys the stack again. It is `None` if Docker serves instead.
    deployment: Option<DeployArgs>,
    has_begun: bool,
    /// By volume. A failed move adds newer entries, with Docker's data.
    trash_ids: BTreeMap<String, String>,
}

impl Replacement {
    /// Fails if only the cluster's stack serves, and the files could not bring it back.
    pub async fn plan(client: &Client, source: &Source, accepts_risks: bool) -> Result<Self> {
        if !source.cluster.has_stack || source.docker.containers().any(|it| it.is_running()) {
            return Ok(Self::default());
        }
        let mut stack_args =
            StackSpecArgs { project: source.stack_args.project.clone(), ..Default::default() };
        stack_args.images.no_build = true;
        if !accepts_risks && let Some(change) = dry_run(client, &stack_args, &[]).await?.changes.first() {
            return Err(Failure::failed(
                "if the move fails, the files cannot restore the stack that serves now; nothing was changed",
            )
            .cause(format!("they differ in {} {}", change.kind, change.name))
            .hint("first run swarmctl up, or add --force"));
        }
        Ok(Self { deployment: Some(DeployArgs { stack_args, ..DeployArgs::default() }), ..Self::default() })
    }

    pub async fn remove(&mut self, client: &Client, plan: &Plan, source: &Source) -> Result<()> {
        if source.cluster.has_stack {
            plan.check_mounted(&dry_run(client, &source.stack_args, &[]).await?.request)?;
            self.has_begun = true;
            let wait = WaitArgs { quiet: true, ..WaitArgs::default() };
            removal::remove(client, &source.docker.name, false, false, &wait).await?;
        }
        for name in &plan.replaced_volumes {
            self.has_begun = true;
            let selection = TrashSelection { volumes: vec![name.clone()], ..Default::default() };
            let earlier = trash::find(client, &selection, false).await?.0;
            remove_volumes(client, vec![name.clone()], false).await?;
            let mut entries = trash::find(client, &selection, false).await?.0.into_iter();
            let new = entries.find(|new| earlier.iter().all(|it| it.terms.id != new.terms.id));
            self.trash_ids.extend(new.map(|it| (name.clone(), it.terms.id)));
        }
        super::bring::create_volumes(client, plan, true).await
    }

    /// Does nothing while the leader still moves the project.
    pub async fn restore(self, client: &Client, name: &str, timeout: Duration) -> Result<()> {
        if !self.has_begun
            || super::get(client, name).await?.is_some_and(|it| it.phase != AdoptionPhase::Returned)
        {
            return Ok(());
        }
        eprintln!("restoring what --replace has removed");
        // The leader has only begun to remove what the move has created.
        let deadline = Instant::now() + super::OBSTACLE_TIMEOUT;
        while Instant::now() < deadline
            && (client
                .list_volumes()
                .await?
                .iter()
                .any(|it| it.removed && self.trash_ids.contains_key(&it.name))
                || client.list_stacks().await?.iter().any(|it| it.name == name))
        {
            tokio::time::sleep(super::POLL_INTERVAL).await;
        }
        for (volume, id) in self.trash_ids {
            let selection = TrashSelection { volumes: vec![volume], id: Some(id), ..Default::default() };
            undo::run(client, &UndoArgs { selection, new_name: None, timeout }).await?;
        }
        if let Some(args) = self.deployment {
            Box::pin(apply::deploy(client, &args, &[], FollowUntil::SETTLED, ExitedServicePolicy::Keep))
                .await?;
        }
        Ok(())
    }
}
