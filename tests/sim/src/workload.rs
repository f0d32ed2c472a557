//! Uses all features together. Each seed draws a weight for every [`Feature`], and turns about half of them off.
//!
//! The commands act on a few *sites*: stacks with a web service, a database and two volumes.

mod background;
pub mod commands;
mod endings;
mod fields;
mod replacements;
mod settings;
mod sites;
mod visitors;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{AnyCommand, AnyResponse, ApiError, Request, SetProxy, StateCapture};
use swarm_manager_core::interface::RequestId;
use swarm_model::{Actor, OperatorId, OperatorRole, Principal, STATE_FORMAT, ServiceId, Timestamp};

use self::commands::{COMMANDS, Source};
use self::replacements::Replacement;
pub use self::sites::PREVIEW;
use self::sites::{Draw, SITES, scope_of};
use crate::Mutation;
use crate::rng::{RngStream, SimRng};
use crate::world::{SimEvent, World};

const TICK: Duration = Duration::from_millis(100);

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
}

#[derive(Debug)]
pub struct Workload {
    rng: SimRng,
    weights: [u64; Feature::Verification as usize + 1],
    is_active: bool,
    ticks: u64,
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
        let mut rng = SimRng::new(seed, RngStream::Workload);
        Self {
            weights: std::array::from_fn(|feature| match feature == Feature::Verification as usize {
                // A verification's steps must arrive in order, so one seed in ten sends many of them.
                true => 12 * u64::from(seed % 10 == 6),
                false => [0, 0, 1, 2, 6][rng.below(5)],
            }),
            rng,
            is_active: false,
            ticks: 0,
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

    fn has(&self, feature: Feature) -> bool {
        self.weights[feature as usize] > 0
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
    /// These bugs are the behaviour of state format 14, so they keep the cluster there.
    fn has_format_mutation(&self) -> bool {
        use Mutation::{BlockPreviewName, RollBackWithoutBackups, WakeDuringRestore};
        matches!(self.mutator.mutation(), Some(BlockPreviewName | RollBackWithoutBackups | WakeDuringRestore))
    }

    /// Whether the check for `mutation`, which needs the newest state format, applies.
    fn expects_fix(&self, mutation: Mutation) -> bool {
        self.committed.format() == STATE_FORMAT || self.mutator.is_active(mutation)
    }

    /// Sometimes turns the new cluster into one of an earlier release.
    pub fn choose_state_format(&mut self) {
        let drawn = [13, 14, STATE_FORMAT][self.workload.rng.below(12).min(2)];
        self.workload.old_format = if self.has_format_mutation() { 14 } else { drawn };
        if self.workload.old_format < STATE_FORMAT {
            self.downgrade_cluster();
        }
    }

    /// Deploys the sites, and lets them start before the faults do.
    pub fn start_workload(&mut self) {
        self.log(&format!("feature weights: {:?}", self.workload.weights));
        self.workload.is_active = true;
        // The operator's services use host port 443.
        self.submit(SetProxy {
            trusted_proxies: None,
            proxy_protocol: None,
            ports: Some([8_080, 8_443]),
            constraints: None,
        });
        if self.workload.old_format < 14 {
            self.workload.weights[Feature::Scopes as usize] = 0;
        }
        for site in SITES {
            if self.workload.has(Feature::Scopes) && !self.mutator.is_active(Mutation::TakeLongerName) {
                self.require(settings::site_token(site));
            }
            if let Some(deploy) =
                self.draw(site).deploy().filter(|_| site == SITES[0] || self.workload.rng.coin_flip())
            {
                self.send_command(deploy);
            }
        }
        self.schedule(TICK, SimEvent::WorkloadTick);
        self.run_for(Duration::from_secs(2));
    }

    fn draw(&mut self, site: &'static str) -> Draw<'_> {
        Draw { state: &self.committed, workload: &mut self.workload, site, reaches_out: false }
    }

    /// Sends a command until it has a definite result.
    fn submit(&mut self, command: impl Into<AnyCommand>) -> Option<Result<AnyResponse, ApiError>> {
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
            return;
        }
        // Long runs get about as many commands as short ones.
        if self.workload.rng.per_mille(5_000 / self.scenario.fault_duration.as_secs()) {
            self.send_random_command();
        }
        let host = self.workload.rng.below(self.hosts.len() * 4);
        if host < self.hosts.len()
            && self.workload.format_of(host) < STATE_FORMAT
            && !self.has_format_mutation()
        {
            self.workload.upgraded_hosts.insert(host);
            self.kill_agent(host);
            self.start_agent(host);
        }
        if self.workload.backup.is_none() && self.workload.rng.per_mille(40) {
            self.back_up_state();
        }
    }

    fn send_random_command(&mut self) {
        let weights = self.workload.weights;
        let features = || COMMANDS.iter().filter_map(|(_, source)| source.feature());
        // The commands of a feature share its weight.
        let weight = |feature: Feature| {
            weights[feature as usize] * 1_000 / features().filter(|it| *it == feature).count() as u64
        };
        let weights: Vec<u64> =
            COMMANDS.iter().map(|(_, source)| source.feature().map_or(0, weight)).collect();
        let Some((name, Source::Drawn(feature, generate))) =
            self.workload.rng.weighted(&weights).map(|it| &COMMANDS[it])
        else {
            return;
        };
        let [site, account] = [(); 2].map(|()| SITES[self.workload.rng.below(SITES.len())]);
        let is_scoped = self.workload.has(Feature::Scopes) && self.workload.rng.per_mille(400);
        let account = if self.workload.rng.coin_flip() { site } else { account };
        let reaches_out = is_scoped && *name == "DeployStack" && self.workload.rng.coin_flip();
        let Some(command) = generate(&mut Draw { reaches_out, ..self.draw(site) }) else { return };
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
