//! The client and the node of a restore, either of which may die at any step, and the checks of the sites' data.

use std::collections::VecDeque;

use swarm_manager_core::api::{AccessHold, AccessVolume, AnyCommand, Request, UpdateHold, VolumeAccessKind};
use swarm_manager_core::interface::RequestId;
use swarm_model::{HoldEvent, Timestamp};

use super::sites::{PREVIEW, SCHEDULED_LABEL, SITES, VOLUMES};
use crate::Mutation;
use crate::checks::CommittedState;
use crate::runtime::VolumeContent;
use crate::world::World;

const MAX_RETRIES: u32 = 40;

#[derive(Debug)]
pub struct Replacement {
    site: &'static str,
    hold: String,
    steps: VecDeque<AnyCommand>,
    request: Option<RequestId>,
    next_step_at: Timestamp,
    retries: u32,
    /// The host and the content of the current volume when its download started.
    download: Option<(usize, VolumeContent)>,
    /// Whether a task wrote to that volume before the node blocked further starts.
    was_written: bool,
}

fn update(id: &str, event: HoldEvent, volume: &str) -> AnyCommand {
    UpdateHold { id: id.to_owned(), event, volume: volume.to_owned() }.into()
}

impl World {
    /// Starts the operation whose first command is `first`. Returns `false` if the command starts none.
    pub(super) fn start_replacement(&mut self, site: &'static str, first: &AnyCommand) -> bool {
        let swap = |id: &str, volume: &str| {
            [HoldEvent::Replacing, HoldEvent::Replaced].map(|it| update(id, it, volume))
        };
        let mut steps = VecDeque::from([first.clone()]);
        let hold = match first {
            AnyCommand::AccessVolume(AccessVolume { volume, hold: Some(AccessHold::New(id)), .. }) => {
                steps.extend(swap(id, volume));
                id.clone()
            }
            AnyCommand::HoldVolumes(request) => {
                for volume in &request.volumes {
                    let Some(node) = self.committed.volumes.get(volume).and_then(|it| it.owner.node) else {
                        return false;
                    };
                    let (access, hold) =
                        (VolumeAccessKind::Restore, Some(AccessHold::OfClient(request.id.clone())));
                    steps.push_back(
                        AccessVolume {
                            volume: volume.clone(),
                            node,
                            access,
                            target: Default::default(),
                            hold,
                        }
                        .into(),
                    );
                    steps.extend(swap(&request.id, volume));
                }
                steps.push_back(update(&request.id, HoldEvent::Finish, ""));
                request.id.clone()
            }
            _ => return false,
        };
        if self.workload.replacements.iter().all(|it| it.site != site) {
            self.log(&format!("a replacement with {} steps starts for {site}", steps.len()));
            self.workload.replacements.push(Replacement {
                site,
                hold,
                steps,
                request: None,
                next_step_at: self.now,
                retries: 0,
                download: None,
                was_written: false,
            });
        }
        true
    }

    pub(super) fn advance_replacements(&mut self) {
        let mut all = std::mem::take(&mut self.workload.replacements);
        all.retain_mut(|it| self.advance_replacement(it).is_some());
        self.workload.replacements = all;
    }

    /// Returns `None` once the operation has finished or died.
    fn advance_replacement(&mut self, it: &mut Replacement) -> Option<()> {
        if self.rngs.get("replacements").per_mille(8) {
            if self.rngs.get("replacements").coin_flip() {
                self.send_request(Request::Command(update(&it.hold, HoldEvent::Finish, "")), false);
            }
            return None;
        }
        if self.workload.ticks.is_multiple_of(30) {
            self.send_request(Request::Command(update(&it.hold, HoldEvent::Renew, "")), false);
        }
        let step = it.steps.front()?.clone();
        let Some(request) = it.request else {
            if self.now >= it.next_step_at {
                if let (
                    AnyCommand::UpdateHold(UpdateHold { event: HoldEvent::Replacing, volume, .. }),
                    Some((host, content)),
                ) = (&step, it.download)
                {
                    // The node rejects a volume that has moved away or that a container uses.
                    let found = *self.hosts[host]
                        .runtime
                        .volumes
                        .get(volume)
                        .filter(|it| it.data_id == content.data_id)?;
                    it.was_written = found != content;
                }
                it.request = self.send_request(Request::Command(step), true);
            }
            return Some(());
        };
        let Some(result) = self.operator.take_response(request) else { return Some(()) };
        it.request = None;
        let ignores_hold =
            matches!(step, AnyCommand::UpdateHold(_)) && self.mutator.is_active(Mutation::WakeDuringRestore);
        if result.is_err() && !ignores_hold {
            it.retries += 1;
            return (it.retries < MAX_RETRIES).then_some(());
        }
        it.steps.pop_front();
        match step {
            AnyCommand::AccessVolume(AccessVolume { volume, node, .. }) => {
                let host = self.hosts.iter().position(|host| host.node == node && host.agent.is_some())?;
                let content = *self.hosts[host].runtime.volumes.get(&volume)?;
                it.download = Some((!self.is_writer(host, &volume, content)).then_some((host, content))?);
                it.next_step_at = self.now + self.rngs.get("replacements").millis(0..4_000);
            }
            AnyCommand::UpdateHold(UpdateHold { event: HoldEvent::Replacing, volume, .. }) => {
                self.log(&format!("volume {volume} is replaced"));
                if it.was_written {
                    self.fail_check("lost write", format!("a task wrote to {volume} during its restore"));
                }
                self.workload.mixed_sites.remove(it.site);
                self.workload.mixed_sites.extend(
                    it.steps.iter().any(|it| matches!(it, AnyCommand::AccessVolume(_))).then_some(it.site),
                );
            }
            _ => {}
        }
        Some(())
    }

    fn is_mixed(&self, site: &str) -> bool {
        self.workload.mixed_sites.contains(site) && !self.workload.discarded_sites.contains(site)
    }

    pub(super) fn check_backup_is_unmixed(&mut self, manager: usize, volume: &str) {
        if self.leader() == Some(manager)
            && !self.workload.is_recovered
            && volume.rsplit_once('_').is_some_and(|(site, _)| self.is_mixed(site))
        {
            self.fail_check("mixed data", format!("{volume} is backed up during an unfinished restore"));
        }
    }

    /// Checks a change of the replicated state.
    pub fn check_sites(&mut self, before: &CommittedState) {
        let after = self.committed.clone();
        for site in SITES.into_iter().take(if self.workload.is_active { SITES.len() } else { 0 }) {
            let exists = |state: &CommittedState, name: &str| {
                state.volumes.get(&format!("{site}_{name}")).is_some_and(|it| !it.removed)
            };
            if VOLUMES.iter().any(|name| exists(before, name) && !exists(&after, name)) {
                self.workload.mixed_sites.remove(site);
                // The operator also removes volumes that no service uses.
                let was_used = before.service_named(&format!("{site}_db")).is_some()
                    && after.stacks.get(site).is_none_or(|it| it.revisions.is_empty());
                let stack = after.stacks.get(site).or(before.stacks.get(site));
                let has_expired = stack.is_some_and(|it| {
                    it.preview
                        .as_ref()
                        .is_some_and(|preview| preview.expires_at <= it.updated_at.max(after.clock))
                });
                if was_used
                    && !self.workload.discarded_sites.contains(site)
                    && !(site == PREVIEW && has_expired)
                {
                    self.fail_check(
                        "lost write",
                        format!("the volumes of {site} are removed without a request"),
                    );
                }
            }
            let db = after.service_named(&format!("{site}_db")).map(|it| it.id);
            if self.is_mixed(site)
                && after.tasks.values().any(|it| Some(it.service) == db && it.is_live() && it.node.is_some())
            {
                self.fail_check("mixed data", format!("{site} runs during an unfinished restore"));
            }
            self.check_rollback_restores_backups(site, before);
        }
    }

    fn check_rollback_restores_backups(&mut self, site: &str, before: &CommittedState) {
        let (after, name) = (&self.committed, format!("{site}_data"));
        let revision = after
            .stacks
            .get(site)
            .filter(|it| it.version > before.applied)
            .and_then(|it| it.current_revision());
        // A deployer may not use the backups' directory, and gets a warning instead.
        let by_admin = revision
            .filter(|it| it.rollback_to.is_some() && it.by.as_ref().is_some_and(|by| by.name == "root"));
        let target = by_admin
            .and_then(|it| after.stacks[site].revisions.get(&it.rollback_to?))
            .filter(|it| it.rollback_to.is_none());
        let had_schedule = target
            .and_then(|it| {
                it.volumes.get(&name).filter(|_| {
                    after
                        .volumes
                        .get(&name)
                        .is_some_and(|now| now.created_at <= it.at + std::time::Duration::from_millis(1))
                })
            })
            .is_some_and(|it| it.labels.contains_key(SCHEDULED_LABEL));
        if had_schedule && after.volumes[&name].backups.is_none() {
            self.fail_check("backups", format!("the rollback of {site} left its backups off"));
        }
    }
}
