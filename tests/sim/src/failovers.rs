//! Generates a site with data and the loss of one server, and checks the recovery, its forecast and its report.

mod ledger;
mod shape;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use swarm_agent_core::LinkState;
use swarm_manager_core::api::{
    AnyCommand, AnyResponse, GetCapacity, RelocateService, Request, SetAcme, SetProxy,
};
use swarm_manager_core::background::{DnsUpdate, WorkResult};
use swarm_model::{
    AcmeSettings, AgentMessage, FaultScope, HealthReport, NodeCheck, NodeFault, Secret, StackState, Task,
    TaskState,
};

use crate::rng::SimRng;
use crate::rollouts::shape::{APP, STACK};
use crate::rollouts::{Checked, ensure};
use crate::scenario::Scenario;
use crate::streams::ToManager;
use crate::world::World;
use crate::{RunResult, run_world};
use ledger::Ledger;
use shape::{DATABASE, Fault, MAX_LAG, Shape};

const STEP: Duration = Duration::from_millis(500);

pub(crate) fn run(seed: u64, verbose: bool) -> RunResult {
    let shape = Shape::draw(&SimRng::new(seed, "failover"));
    run_world(World::with_scenario(seed, Scenario::without_faults(3, shape.nodes), None, verbose), |world| {
        world.form_cluster();
        (0..shape.nodes).for_each(|host| world.renew_leases(host));
        let mut loss =
            ServerLoss { world, shape, ledger: Ledger::default(), disk_faults: vec![None; shape.nodes] };
        if let Err(text) = loss.run() {
            let status = loss.status();
            loss.world.fail_check("failovers", format!("{text}; {shape:?}; {status}"));
        }
    })
}

impl World {
    /// Applies an update as a provider without transactions would: it may fail after any record.
    pub fn update_dns(&mut self, DnsUpdate { target, .. }: &DnsUpdate) -> WorkResult {
        let obsolete = target.obsolete_records(&self.dns_records, &[]).expect("all records are the nodes'");
        let changes: Vec<_> = target.wanted.difference(&self.dns_records).copied().chain(obsolete).collect();
        for address in changes {
            if self.rngs.get("DNS provider").per_mille(20) {
                return WorkResult::DnsFailed { reason: "timed out".to_owned(), blocked_for: Duration::ZERO };
            }
            self.dns_records = &self.dns_records ^ &[address].into();
            assert!(!self.dns_records.is_empty(), "the name has no records");
        }
        WorkResult::Done
    }
}

struct ServerLoss<'w> {
    world: &'w mut World,
    shape: Shape,
    ledger: Ledger,
    /// What each host reports about its disk.
    disk_faults: Vec<Option<FaultScope>>,
}

impl ServerLoss<'_> {
    fn run(&mut self) -> Checked {
        self.deploy()?;
        let (Shape { fault, copies, .. }, home) = (self.shape, self.host_of(DATABASE).ok_or("no database")?);
        let (victim, tasks) = (self.shape.victim.unwrap_or(home), self.running_tasks());
        if fault == Fault::StaleCopy {
            self.stall_copies(home, true);
            self.wait(MAX_LAG.as_secs() + 10)?;
        }
        let forecast = self.forecast(victim)?;
        let moves_app =
            self.host_of(APP) == Some(victim) && !matches!(fault, Fault::FullDisk | Fault::AllDisksDead);
        let fails_over = victim == home
            && copies > 0
            && matches!(fault, Fault::PowerCut | Fault::Partition | Fault::DeadDisk);
        if matches!(fault, Fault::PowerCut | Fault::StaleCopy) {
            let expected =
                if victim == home { Some(fails_over.then_some(35)) } else { moves_app.then_some(Some(10)) };
            ensure(forecast == expected, || format!("the forecast is {forecast:?}"))?;
        }
        self.inject(victim);
        self.wait(10)?;
        if fails_over {
            self.await_failover(home)?;
        }
        ensure(!moves_app || self.host_of(APP).is_some_and(|it| it != victim), || {
            "the application is not back".to_owned()
        })?;
        self.wait(if fails_over { 3 } else { 30 })?;
        for task in tasks {
            let is_app = self.world.committed.service_named(APP).is_some_and(|it| it.id == task.service);
            self.check_task(
                &task,
                if is_app { moves_app } else { fails_over || fault == Fault::StaleCopy },
                victim,
            )?;
        }
        if fault == Fault::StaleCopy {
            ensure(self.status().contains("the warm copy lags by"), || "status omits the lag".to_owned())?;
            self.submit(RelocateService { service: DATABASE.to_owned(), slots: vec![1] })?;
            self.await_new_home(home, 10)?;
        }
        self.await_records((fault != Fault::AllDisksDead).then_some(victim))?;
        self.repair(victim)?;
        if self.shape.reboots && copies > 0 { self.reboot_owner() } else { Ok(()) }
    }

    /// A handover loses no write, and neither adds nor removes a notice.
    fn reboot_owner(&mut self) -> Checked {
        let notices = |it: &mut Self| it.status().matches("are lost").count();
        let (home, before) = (self.host_of(DATABASE).ok_or("no database")?, notices(self));
        self.world.announce_shutdown(home, swarm_model::ShutdownNotice::Shutdown);
        self.within(30, "the handover", |it| it.host_of(DATABASE).is_some_and(|it| it != home))?;
        self.ledger.check_handover(self.world, home, self.host_of(DATABASE).ok_or("no database")?)?;
        let stale = format!("host-{} has an old copy", self.host_of(DATABASE).ok_or("no database")?);
        ensure(notices(self) == before && !self.status().contains(&stale), || {
            "the notices have changed".to_owned()
        })
    }

    fn deploy(&mut self) -> Checked {
        let dns = Some(("rfc2136".to_owned(), Secret::new(String::new())));
        self.submit(SetAcme(AcmeSettings { dns, ..AcmeSettings::default() }))?;
        self.submit(SetProxy { dns_names: Some(vec!["shop.test".to_owned()]), ..SetProxy::default() })?;
        let shape = self.shape;
        for deployment in shape.deployments() {
            self.submit(deployment)?;
            self.within(60, "the deployment", |it| {
                it.world.committed.stacks[STACK].status.state == StackState::Done
            })?;
            self.wait(12)?;
        }
        self.await_records(None)?;
        self.world.run_for(shape.delay);
        self.wait(1)
    }

    fn stall_copies(&mut self, home: usize, is_stalled: bool) {
        self.world
            .hosts
            .iter_mut()
            .enumerate()
            .for_each(|(index, it)| it.is_disk_dead = is_stalled && index != home);
    }

    fn inject(&mut self, victim: usize) {
        let dead = |has_volumes| Some(FaultScope::DeadDisk { has_containers: true, has_volumes });
        match self.shape.fault {
            Fault::PowerCut | Fault::StaleCopy => self.world.power_off(victim),
            Fault::Partition => self.world.block_all(victim),
            Fault::DeadDisk => self.disk_faults[victim] = dead(true),
            Fault::DeadSystemDisk => self.disk_faults[victim] = dead(false),
            Fault::FullDisk => self.disk_faults[victim] = Some(FaultScope::Backends),
            Fault::AllDisksDead => (1..self.shape.nodes)
                .for_each(|it| self.disk_faults[(victim + it - 1) % self.shape.nodes] = dead(true)),
        }
        self.world
            .hosts
            .iter_mut()
            .zip(&self.disk_faults)
            .for_each(|(host, fault)| host.is_disk_dead = *fault == dead(true));
    }

    /// Starts 10 s after the fault.
    fn await_failover(&mut self, home: usize) -> Checked {
        let other = (home + 1) % self.shape.nodes;
        let holds = |it: &Self| {
            it.world.hosts[other].runtime.routes.services.values().any(|it| it.held_until.is_some())
        };
        ensure(holds(self), || "the proxy holds no requests".to_owned())?;
        for host in (0..self.shape.nodes).filter(|it| self.shape.restarts_standby && *it != home) {
            self.world.kill_agent(host);
            self.world.start_agent(host);
        }
        self.await_new_home(home, 22)?;
        self.within(3, "the release of the requests", |it| !holds(it))
    }

    fn await_new_home(&mut self, home: usize, seconds: u64) -> Checked {
        let has_moved = |it: &Self| {
            it.running_tasks().iter().filter(|task| task.node != Some(it.world.hosts[home].node)).count()
                == it.world.committed.services.len()
        };
        self.within(seconds, "the failover", has_moved)?;
        self.ledger.check_failover(self.world, home, self.host_of(DATABASE).ok_or("no database")?)?;
        ensure(self.status().contains("has an old copy"), || "status omits the failover".to_owned())
    }

    /// A task that was given up has lost its connections on every other host. Any other task has kept them.
    fn check_task(&self, task: &Task, is_lost: bool, victim: usize) -> Checked {
        let is_kept = self
            .world
            .committed
            .unfinished_tasks()
            .any(|it| it.id == task.id && it.is_live() && !it.lease_revoked);
        ensure(is_kept != is_lost, || format!("task {} is kept: {is_kept}", task.id))?;
        let others = self.world.hosts.iter().enumerate().filter(|(index, _)| *index != victim);
        let mut resets = others.flat_map(|(_, it)| {
            task.networks
                .values()
                .chain(&task.address)
                .map(|address| it.runtime.reset_addresses.contains(address))
        });
        ensure(resets.all(|it| it == is_lost), || {
            format!("the connections to task {} are not as its state", task.id)
        })
    }

    fn await_records(&mut self, without: Option<usize>) -> Checked {
        let hosts = self.world.hosts.iter().enumerate().filter(|(index, _)| Some(*index) != without);
        let expected: BTreeSet<IpAddr> =
            hosts.map(|(_, it)| self.world.committed.nodes[&it.node].engine.data_address.into()).collect();
        self.within(120, "the DNS records", |it| it.world.dns_records == expected)
    }

    fn repair(&mut self, victim: usize) -> Checked {
        self.disk_faults.fill(None);
        self.stall_copies(victim, false);
        self.world.end_all_faults();
        self.wait(15)?;
        self.await_records(None)?;
        let (overview, copies) =
            (self.world.query_overview().ok_or("no leader")?, self.shape.copies as usize);
        let has_copies = self.world.committed.volumes.values().all(|it| it.copies.len() == copies);
        ensure(has_copies && overview.problems.iter().all(|it| it.is_warning), || {
            "the site has not recovered".to_owned()
        })
    }

    /// Returns the predicted seconds of the outage, if there is one.
    fn forecast(&mut self, host: usize) -> Result<Option<Option<u32>>, String> {
        let request = Request::query(GetCapacity::WithoutNode(self.world.hosts[host].node.to_string()));
        match self.world.request_with_retry(Duration::from_secs(5), &request) {
            Some(Ok(AnyResponse::Capacity(report))) => {
                Ok(report.nodes[0].outages.first().map(|it| it.seconds))
            }
            other => Err(format!("no forecast: {other:?}")),
        }
    }

    fn status(&mut self) -> String {
        let overview = self.world.query_overview();
        overview
            .iter()
            .flat_map(|it| it.problems.iter().chain(&it.announced_notices))
            .map(|it| it.cause.clone() + "; ")
            .collect()
    }

    fn running_tasks(&self) -> Vec<Task> {
        let tasks = self.world.committed.unfinished_tasks();
        tasks
            .filter(|it| {
                it.is_live() && self.world.checks.leader_view.state(it.id) == Some(TaskState::Running)
            })
            .map(|it| Task::clone(it))
            .collect()
    }

    fn host_of(&self, service: &str) -> Option<usize> {
        let id = self.world.committed.service_named(service)?.id;
        let node =
            self.running_tasks().iter().filter(|it| it.service == id).max_by_key(|it| it.created_at)?.node?;
        self.world.hosts.iter().position(|it| it.node == node)
    }

    fn submit(&mut self, command: impl Into<AnyCommand>) -> Checked {
        self.world.submit(command).ok_or("no response")?.map(drop).map_err(|it| format!("{it:?}"))
    }

    fn wait(&mut self, seconds: u64) -> Checked {
        let end = self.world.now + Duration::from_secs(seconds);
        self.within(seconds + 1, "the time to pass", |it| it.world.now >= end)
    }

    fn within(&mut self, seconds: u64, what: &str, holds: impl Fn(&Self) -> bool) -> Checked {
        let end = self.world.now + Duration::from_secs(seconds);
        while !holds(self) {
            ensure(self.world.now < end && self.world.violation.is_none(), || {
                format!("timed out waiting for {what}")
            })?;
            self.report_disks();
            self.world.run_for(STEP);
            self.ledger.write(self.world)?;
        }
        Ok(())
    }

    fn report_disks(&mut self) {
        for (host, scope) in self.disk_faults.iter().enumerate() {
            if self.world.hosts[host]
                .agent
                .as_ref()
                .is_some_and(|it| matches!(it.core.connection().link, LinkState::Up { .. }))
            {
                let faults = Vec::from_iter(scope.map(|scope| NodeFault {
                    check: NodeCheck::Disk,
                    scope,
                    detail: "disk".to_owned(),
                }));
                let report = HealthReport { faults, clock: self.world.now };
                self.world.send_to_manager(host, ToManager::Message(AgentMessage::Health(report)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    /// `sim` runs one loss for each of its seeds. `FAILOVER_SEEDS` sets the range here.
    #[test]
    fn generated_sites_survive_the_loss_of_a_server() {
        crate::assert_seeds_hold("FAILOVER_SEEDS", super::run);
    }
}
