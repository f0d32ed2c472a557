//! The end of the workload. Half of the runs remove the sites and converge. The others end with a disaster: the loss of
//! a node with data, a power cut, a series of features in pairs, or the recovery of an older state.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager_core::api::RemoveService;
use swarm_manager_core::api::*;
use swarm_manager_core::interface::{RecoveredState, StoredObject};
use swarm_manager_core::recovery::{SalvagedState, SoleManager};
use swarm_model::{NodeState, STATE_FORMAT, UndoOptions};

use super::sites::{Draw, PREVIEW, SITES, VOLUMES};
use super::{Feature, caller};
use crate::Mutation;
use crate::disk::Disk;
use crate::runtime::VolumeContent;
use crate::specs::constraint;
use crate::world::World;

/// The time in which abandoned holds end and idle sites fall asleep.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(20);

impl World {
    /// Returns whether the cluster is still intact.
    pub fn finish_workload(&mut self) -> bool {
        self.run_until(SETTLE_TIME * 3, |world| world.workload.replacements.is_empty());
        self.run_for(SETTLE_TIME);
        self.check_visitors();
        match self.rngs.get("endings").below(12) {
            0 | 1 => drop(self.lose_data_node()),
            2 => self.cut_all_power(),
            3 | 4 => {
                if let Some(deploy) = self.draw(PREVIEW).deploy() {
                    self.submit(deploy);
                    self.run_for(Duration::from_secs(2));
                }
                self.recover_older_state();
            }
            5 => drop(self.combine_features()),
            _ => {
                self.remove_sites();
                return true;
            }
        }
        self.check_visitors();
        false
    }

    /// Also turns off the settings that write log entries periodically, or that the simulated nodes cannot complete.
    fn remove_sites(&mut self) {
        self.workload.is_active = false;
        for site in SITES {
            self.submit(RemoveStack { name: site.to_owned(), remove_volumes: None });
            for name in VOLUMES.iter().chain(&["spare", "cache"]).map(|name| format!("{site}_{name}")) {
                if self.committed.volumes.contains_key(&name) {
                    self.submit(RemoveVolume::new(name));
                }
            }
        }
        self.require(SetClusterBackups(None));
        self.require(SetAlertWebhook { url: None, format: Default::default() });
        self.require(SetEncryption(false));
    }

    /// Runs the longer sequences that single random commands rarely form, with random specs and on the run's final state.
    fn combine_features(&mut self) -> Option<()> {
        let site = SITES[0];
        for feature in [Feature::Backups, Feature::Sleep, Feature::Previews] {
            self.workload.fixed_weights.insert(feature, 1);
        }
        self.workload.fixed_weights.insert(Feature::Canaries, 0);
        if self.workload.has(Feature::Scopes) {
            self.workload.discarded_sites.insert(SITES[1]);
            self.submit(RemoveStack {
                name: SITES[1].to_owned(),
                remove_volumes: Some(UndoOptions::default()),
            });
            self.run_for(Duration::from_secs(5));
            let deploy = Draw { reaches_out: true, ..self.draw(site) }.deploy()?;
            let id = self.send_request_as(caller(Some(site)), Request::command(deploy), false);
            self.workload.foreign_requests.extend(id);
            self.run_for(Duration::from_secs(1));
        }
        let mut deploy = self.draw(site).deploy()?;
        self.submit(deploy.clone());
        self.run_for(SETTLE_TIME);
        deploy.spec.services[0].task.container.env.push("VERSION=2".to_owned());
        self.submit(DeployStack { backups: [].into(), ..deploy });
        let rollback = RollbackStack { to_revision: None, ..self.draw(site).roll_back_stack() };
        self.send_request_as(caller(None), Request::command(rollback), false);
        self.run_for(SETTLE_TIME);

        let restore = self.draw(site).restore_volume()?;
        self.start_replacement(site, &restore.into());
        self.run_for(Duration::from_millis(300));
        self.check_visitors();
        self.run_for(SETTLE_TIME);

        self.change_service(&format!("{site}_db"), |spec| spec.stopped = true);
        self.run_for(Duration::from_secs(5));
        self.check_visitors();

        let mut preview = self.draw(PREVIEW).deploy()?;
        preview
            .spec
            .services
            .iter_mut()
            .for_each(|it| it.task.placement.constraints = vec![constraint("node.role==worker")]);
        self.submit(preview);
        self.lose_data_node()
    }

    pub(super) fn lose_data_node(&mut self) -> Option<()> {
        self.run_for(Duration::from_secs(5));
        let (site, host) = SITES.into_iter().rev().find_map(|site| {
            let volume = self
                .committed
                .volumes
                .get(&format!("{site}_data"))
                .filter(|it| it.nodes.len() == 1 && it.moving.is_none() && !it.removed)?;
            let host = self.hosts.iter().position(|host| Some(host.node) == volume.owner.node)?;
            (!self.managers[host].is_member).then_some((site, host))
        })?;
        let node = self.hosts[host].node;
        self.power_off(host);
        self.run_until(SETTLE_TIME * 6, |world| world.checks.leader_view.node(node) == Some(NodeState::Down))
            .then_some(())?;
        if site == PREVIEW {
            self.replace_preview();
        } else if self.rngs.get("endings").coin_flip() {
            self.submit(RemoveNode { node: node.to_string(), force: true });
        } else {
            self.restore_elsewhere(site, host);
        }
        self.run_for(SETTLE_TIME);
        Some(())
    }

    /// A branch must get a new preview, although the old one's data cannot be deleted.
    fn replace_preview(&mut self) -> Option<()> {
        // A preview rightly keeps a volume that another service mounts.
        for service in
            self.committed.clone().services.values().filter(|it| !it.spec.name.starts_with(PREVIEW))
        {
            if service
                .active_specs()
                .flat_map(|it| it.task.container.volumes())
                .any(|it| it.starts_with(PREVIEW))
            {
                self.submit(RemoveService(service.id.to_string()));
            }
        }

        let remove = self.draw(PREVIEW).remove_stack();
        self.submit(remove);
        if !self.run_until(SETTLE_TIME, |world| !world.committed.stacks.contains_key(PREVIEW)) {
            self.fail_check("previews", "the removal of a preview waits for a node that is down".to_owned());
        }
        let mut deploy = self.draw(PREVIEW).deploy()?;
        deploy.spec.volumes.retain(|it| !it.name.ends_with("_spare"));
        deploy.client.tasks.no_recreate &= deploy.client.tasks.renew_anonymous_volumes.is_empty();
        deploy.spec.services.retain(|it| it.routes.is_empty());
        self.run_for(Duration::from_secs(2));
        self.require(deploy);
        Some(())
    }

    fn restore_elsewhere(&mut self, site: &'static str, lost: usize) -> Option<()> {
        let (host, names) = (self.leader()?, VOLUMES.map(|name| format!("{site}_{name}")));
        for name in &names {
            self.hosts[host]
                .runtime
                .volumes
                .entry(name.clone())
                .or_insert(VolumeContent { data_id: 0, write_count: 0 });
        }
        self.run_for(Duration::from_secs(2));
        let (volume, node) = (names[0].clone(), self.hosts[host].node.to_string());
        let epoch = self.committed.volumes.get(&volume)?.owner.epoch;
        self.workload.mixed_sites.remove(site);
        self.submit(FinishRestore {
            volume: volume.clone(),
            node,
            restored_volumes: names.into(),
            empty_volumes: BTreeSet::new(),
            epoch,
        })?
        .ok()?;
        self.power_on(lost);
        self.run_for(Duration::from_secs(5));
        self.submit(RemoveCopy {
            volume,
            node: self.hosts[lost].node.to_string(),
            undo: UndoOptions::default(),
        })
        .map(drop)
    }

    /// Afterwards, no application becomes ready.
    pub(super) fn cut_all_power(&mut self) {
        for host in 0..self.hosts.len() {
            if !self.hosts[host].is_removed && !self.managers[host].disk.is_damaged() {
                self.power_off(host);
                self.power_on(host);
                self.hosts[host].runtime.is_slow = true;
            }
        }
        // Nothing can show beforehand that an asleep application will start slowly.
        self.workload.demand =
            self.workload.served.iter().map(|id| (*id, self.now + SETTLE_TIME * 10)).collect();
        self.run_for(SETTLE_TIME);
    }

    fn leader_state(&self) -> Option<StateCapture> {
        Some(self.managers[self.leader()?].process.as_ref()?.core.applied_state().capture())
    }

    pub(super) fn back_up_state(&mut self) {
        let expiries = self
            .committed
            .stacks
            .values()
            .filter_map(|it| Some((it.name.clone(), it.preview.as_ref()?.expires_at)));
        self.workload.backup = self.leader_state().map(|state| (state, expiries.collect()));
    }

    /// Checks that the recovery deletes no data that the newer state had.
    pub(super) fn recover_older_state(&mut self) -> Option<()> {
        let ((backup, expiries), manager) = (self.workload.backup.take()?, self.leader()?);
        let owned = self.committed.volumes.values().filter(|it| !it.removed).filter_map(|volume| {
            let has_data = |host: &crate::host::Host| {
                Some(host.node) == volume.owner.node && host.runtime.volumes.contains_key(&volume.name)
            };
            Some((volume.name.clone(), self.hosts.iter().position(has_data)?))
        });
        let owned: Vec<_> = owned.collect();
        self.restart_from(manager, backup.index(), &backup.objects().collect::<Vec<_>>())?;
        self.workload.is_recovered = true;
        self.run_for(Duration::from_secs(1));
        self.repoint_stranded_nodes();
        for (name, expires_at) in expiries {
            if expires_at <= self.now && self.mutator.is_active(Mutation::ExpireRestoredPreview) {
                self.submit(RemoveStack { name, remove_volumes: Some(UndoOptions::default()) });
            }
        }
        self.run_for(SETTLE_TIME * 2);
        // A volume may have moved, and the nodes of the other managers were removed.
        let is_kept = |name: &String, host: usize| {
            !self.committed.nodes.contains_key(&self.hosts[host].node)
                || self.hosts.iter().any(|it| it.runtime.volumes.contains_key(name))
        };
        let (name, _) = owned.iter().find(|(name, host)| !is_kept(name, *host))?;
        self.fail_check("lost write", format!("the recovery of an older state deleted volume {name}"));
        Some(())
    }

    /// Replaces the state format in the stored objects of a cluster that has only its first node.
    pub(super) fn downgrade_cluster(&mut self) {
        self.run_until(SETTLE_TIME, |world| world.leader().is_some());
        let state = self.leader_state().expect("the first manager leads");
        let field = [b"\xa6format".as_slice(), &[STATE_FORMAT as u8]].concat();
        let downgrade = |mut object: StoredObject| {
            let mut value = object.value.to_vec();
            if let Some(at) = value.windows(field.len()).position(|it| it == field) {
                value[at + field.len() - 1] = self.workload.old_format as u8;
            }
            object.value = value.into();
            object
        };
        let objects: Vec<_> = state.objects().map(downgrade).collect();
        self.restart_from(0, state.index(), &objects).expect("the state is valid");
        self.run_for(Duration::from_secs(1));
        assert_eq!(self.committed.format(), self.workload.old_format);
    }

    /// Makes `manager` the only one. Returns `None` if it is not a manager in that state.
    fn restart_from(&mut self, manager: usize, index: u64, objects: &[StoredObject]) -> Option<()> {
        let term = self.managers[manager].leader_term?;
        let salvaged = SalvagedState::from_backup(index.max(self.committed.applied), term, objects)
            .expect("the state is readable");
        let new =
            salvaged.force_new_cluster(&SoleManager::Existing(self.managers[manager].node), self.now).ok()?;
        self.log(&format!("manager {manager} recovers the state of index {index}"));
        for other in 0..self.managers.len() {
            self.crash_manager(other);
            self.managers[other].is_member = other == manager;
        }
        // The lost state may have granted leases that the recovered one does not know. They expire while no manager leads.
        self.run_for(swarm_model::LEASE_DURATION);
        self.workload.skipped_indexes += new.state.index - self.committed.applied;
        self.managers[manager].raft_id = new.raft_id;
        self.managers[manager].disk = Disk::with_content(RecoveredState {
            checkpoint: Some(new.state),
            hard_state: Some(new.hard_state),
            entries: Vec::new(),
        });
        self.start_manager(manager);
        Some(())
    }
}
