//! Uses all features together. Each seed draws a weight for every [`Feature`], and turns about half of them off.
//!
//! The commands act on a few *sites*: stacks with a web service, a database and two volumes.

mod background;
pub mod commands;
mod endings;
mod fields;
mod replacements;
pub mod scripts;
mod settings;
mod sites;
mod visitors;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{AnyCommand, AnyResponse, ApiError, Request, SetProxy, StateCapture};
use swarm_manager_core::background::{Work, WorkId};
use swarm_manager_core::interface::RequestId;
use swarm_model::{
    Actor, OperatorId, OperatorRole, PREVIOUS_FORMAT, Principal, STATE_FORMAT, ServiceId, Timestamp,
};

use self::commands::{COMMANDS, Generate, Source};
use self::replacements::Replacement;
pub use self::sites::PREVIEW;
use self::sites::{Draw, SITES, scope_of};
use crate::Mutation;
use crate::rng::SimRng;
use crate::world::{SimEvent, World};

const TICK: Duration = Duration::from_millis(100);
/// The mean number of a feature's commands in a run, for each unit of its weight.
const COMMANDS_PER_WEIGHT: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    Deployments,
    Services,
    Volumes,
    Settings,
    Accounts,
    Images,
    Backups,
    Restores,
    HostPaths,
    Previews,
    Scopes,
    Sleep,
    Canaries,
    Autoscaling,
    Certificates,
    Containers,
    Verification,
    PlacementGroups,
    /// The database listens on a port that it does not declare.
    Listeners,
    /// A deployment recreates, keeps, stops or reruns tasks, or renews an anonymous volume.
    TaskIntents,
}

#[derive(Debug)]
pub struct Workload {
    seed: u64,
    /// The weights that replace the drawn ones.
    fixed_weights: BTreeMap<Feature, u32>,
    is_active: bool,
    ticks: u64,
    /// The steps that a script has yet to perform, each with its manager and that manager's incarnation.
    pub restore_work: Vec<(usize, u32, WorkId, std::sync::Arc<Work>)>,
    /// The state format of the hosts that are not in `upgraded_hosts`.
    old_format: u32,
    upgraded_hosts: BTreeSet<usize>,
    /// The requests in which a scoped caller aims at something foreign.
    foreign_requests: BTreeSet<RequestId>,
    /// The sites whose data an operator has tried to discard, or to use while it was mixed.
    discarded_sites: BTreeSet<&'static str>,
    mixed_sites: BTreeSet<&'static str>,
    replacements: Vec<Replacement>,
    /// The services that visitors request, each until the given time.
    demand: BTreeMap<ServiceId, Timestamp>,
    served: BTreeSet<ServiceId>,
    backup: Option<(StateCapture, Vec<(String, Timestamp)>)>,
    last_operator: Option<OperatorId>,
    /// After a recovery, the state has gone back in time, so only the checks of data and visitors apply.
    pub is_recovered: bool,
    /// The log indexes that recoveries have jumped over.
    pub skipped_indexes: u64,
    pub committed_commands: BTreeSet<&'static str>,
}

impl Workload {
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            fixed_weights: BTreeMap::new(),
            is_active: false,
            ticks: 0,
            restore_work: Vec::new(),
            old_format: STATE_FORMAT,
            upgraded_hosts: BTreeSet::new(),
            foreign_requests: BTreeSet::new(),
            discarded_sites: BTreeSet::new(),
            mixed_sites: BTreeSet::new(),
            replacements: Vec::new(),
            demand: BTreeMap::new(),
            served: BTreeSet::new(),
            backup: None,
            last_operator: None,
            is_recovered: false,
            skipped_indexes: 0,
            committed_commands: BTreeSet::new(),
        }
    }

    fn weight(&self, feature: Feature) -> u32 {
        let draw = || [0, 0, 1, 2, 6][SimRng::new(self.seed, &format!("weight of {feature:?}")).below(5)];
        self.fixed_weights.get(&feature).copied().unwrap_or_else(draw)
    }

    fn has(&self, feature: Feature) -> bool {
        self.weight(feature) > 0
    }

    pub fn format_of(&self, host: usize) -> u32 {
        if self.upgraded_hosts.contains(&host) { STATE_FORMAT } else { self.old_format }
    }
}

/// Returns the deployer whose scope is the site, or else an admin.
fn caller(site: Option<&str>) -> Principal {
    let actor = |name: &str, role| Actor { name: name.replace('_', "-"), role };
    match site {
        Some(site) => Principal::Scoped(actor(site, OperatorRole::Deployer), Arc::new(scope_of(site))),
        None => Principal::Operator(actor("root", OperatorRole::Admin)),
    }
}

impl World {
    /// Sometimes turns the new cluster into one of the previous release.
    pub fn choose_state_format(&mut self) {
        let is_old = self.rngs.get("state format").below(12) < 3;
        self.set_state_format(if is_old { PREVIOUS_FORMAT } else { STATE_FORMAT });
    }

    fn set_state_format(&mut self, format: u32) {
        self.workload.old_format = format;
        if self.workload.old_format < STATE_FORMAT {
            self.downgrade_cluster();
        }
    }

    /// Starts the proxies and visitors, and creates the sites' tokens.
    fn prepare_sites(&mut self) {
        self.workload.is_active = true;
        // The operator's services use host port 443.
        self.submit(SetProxy {
            trusted_proxies: None,
            proxy_protocol: None,
            ports: Some([8_080, 8_443]),
            constraints: None,
            dns_names: None,
        });
        for site in SITES {
            if self.workload.has(Feature::Scopes) && !self.mutator.is_active(Mutation::TakeLongerName) {
                self.require(settings::site_token(site));
            }
        }
        self.schedule(TICK, SimEvent::WorkloadTick);
    }

    /// Deploys the sites, and lets them start before the faults do.
    pub fn start_workload(&mut self) {
        self.prepare_sites();
        for site in SITES {
            let is_deployed = site == SITES[0] || self.rngs.get("first sites").coin_flip();
            if let Some(deploy) = self.draw(site).deploy().filter(|_| is_deployed) {
                self.send_command(deploy);
            }
        }
        self.run_for(Duration::from_secs(2));
    }

    /// Starts a generator for each command. Long runs get about as many commands as short ones.
    pub fn start_commands(&mut self) {
        for (name, source) in COMMANDS {
            let Source::Drawn(feature, generate) = *source else { continue };
            // The commands of a feature share its weight.
            let shares = COMMANDS.iter().filter(|(_, it)| it.feature() == Some(feature)).count() as u32;
            let count = self.workload.weight(feature) * COMMANDS_PER_WEIGHT;
            self.start_generator(name, count, self.scenario.fault_duration * shares, move |world, rng| {
                world.send_random_command(rng, name, feature, generate);
            });
        }
    }

    fn draw(&mut self, site: &'static str) -> Draw<'_> {
        let rng = self.rngs.get("first and last commands").fork();
        self.draw_from(rng, site)
    }

    fn draw_from(&mut self, rng: SimRng, site: &'static str) -> Draw<'_> {
        Draw { rng, state: &self.committed, workload: &mut self.workload, site, reaches_out: false }
    }

    /// Sends a command until it has a definite result.
    pub fn submit(&mut self, command: impl Into<AnyCommand>) -> Option<Result<AnyResponse, ApiError>> {
        self.request_with_retry(Duration::from_secs(20), &Request::Command(command.into()))
    }

    fn require(&mut self, command: impl Into<AnyCommand>) {
        let command = command.into();
        let (name, result) = (commands::name_of(&command), self.submit(command));
        if !matches!(result, Some(Ok(_))) {
            self.fail_check("commands", format!("{name} fails without a fault: {result:?}"));
        }
    }

    pub fn tick_workload(&mut self) {
        if !self.workload.is_active {
            return;
        }
        self.schedule(TICK, SimEvent::WorkloadTick);
        self.workload.ticks += 1;
        self.advance_replacements();
        if self.workload.ticks.is_multiple_of(10) {
            self.run_proxies();
        }
        if !self.faults_enabled {
            return self.upgrade_outdated_hosts();
        }
        let host = self.rngs.get("upgrades").below(self.hosts.len() * 4);
        if host < self.hosts.len() && self.workload.format_of(host) < STATE_FORMAT {
            self.upgrade_host(host);
        }
        if self.workload.backup.is_none() && self.rngs.get("state backups").per_mille(40) {
            self.back_up_state();
        }
    }

    fn upgrade_host(&mut self, host: usize) {
        self.workload.upgraded_hosts.insert(host);
        self.kill_agent(host);
        self.start_agent(host);
    }

    /// A worker that was down while the state format changed gets no new tasks until the operator upgrades it.
    pub fn upgrade_outdated_hosts(&mut self) {
        for host in 0..self.hosts.len() {
            if self.hosts[host].agent.is_some() && self.workload.format_of(host) < self.committed.format() {
                self.upgrade_host(host);
            }
        }
    }

    fn send_random_command(&mut self, rng: &mut SimRng, name: &str, feature: Feature, generate: Generate) {
        let [site, account] = [(); 2].map(|()| SITES[rng.below(SITES.len())]);
        let is_scoped = self.workload.has(Feature::Scopes) && rng.per_mille(400);
        let account = if rng.coin_flip() { site } else { account };
        let reaches_out = is_scoped && name == "DeployStack" && rng.coin_flip();
        let mut draw = Draw { reaches_out, ..self.draw_from(rng.substream("fields"), site) };
        let Some(command) = generate(&mut draw) else { return };
        if self.start_replacement(site, &command) {
            return;
        }
        self.log(&format!("{name} for {site} by {}", if is_scoped { account } else { "an admin" }));
        let is_foreign = is_scoped
            && (account != site || reaches_out || matches!(feature, Feature::Settings | Feature::HostPaths));
        // An account may renew itself, and record a failed build.
        let is_foreign =
            is_foreign && !matches!(command, AnyCommand::RenewOperator(_) | AnyCommand::RecordFailedBuild(_));
        let id = self.send_request_as(caller(is_scoped.then_some(account)), Request::Command(command), false);
        self.workload.foreign_requests.extend(id.filter(|_| is_foreign));
    }

    /// Counts an accepted command, and checks that it stayed within its caller's scope.
    pub fn record_success(
        &mut self,
        id: RequestId,
        command: &AnyCommand,
        response: &AnyResponse,
        has_log_grown: bool,
    ) {
        let name = commands::name_of(command);
        self.workload.committed_commands.extend(has_log_grown.then_some(name));
        if let (AnyCommand::RegisterOperator(_), AnyResponse::Operator(account)) = (command, response) {
            self.workload.last_operator = Some(account.id);
        }
        if self.workload.foreign_requests.contains(&id) {
            self.fail_check("scopes", format!("a scoped caller's {name} reached something foreign"));
        }
    }
}
