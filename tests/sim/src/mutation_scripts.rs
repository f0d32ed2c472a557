//! Creates the situations that expose the mutations which random runs rarely catch. A script uses the real cores and
//! asserts nothing itself: the checks of the random runs must catch the bug.

mod managers;
mod nodes;
mod services;

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{CreateService, UpdateService};
use swarm_model::{ServiceSpec, UpdateOrder};

use crate::scenario::Scenario;
use crate::workload::scripts as sites;
use crate::world::World;
use crate::{Mutation, RunResult};

/// A script gets hosts that have not formed a cluster yet. It returns `None` if a step fails.
pub type Script = fn(&mut World) -> Option<()>;

/// The violation of a script whose step failed. It does not count as a detection.
pub const INCOMPLETE: &str = "script";
const MANAGERS: usize = 3;
const WORKERS: [usize; 2] = [3, 4];
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

pub fn script_for(mutation: Mutation) -> Option<Script> {
    use Mutation::*;
    let script: Script = match mutation {
        ForgetVote => managers::restart_sole_manager,
        GrantEveryVote => managers::campaign_with_stale_log,
        ReturnWithEmptyDisk => managers::lose_follower_disk,
        OverlookRot => managers::corrupt_checkpoint,
        OverlookTear => managers::crash_during_append,
        TruncateTooMuch | SkipCheckpoint | LoseObject | LoseLastEntry => managers::restart_after_checkpoints,
        FollowerAnswersAtOnce | AcknowledgeBeforeCommit => managers::read_beside_stale_follower,
        AnswerFromMemory | IgnoreVersion => managers::use_outdated_version,
        AcknowledgeUnknown | AcknowledgeUndone => managers::interrupt_removal,
        IgnoreConstraints | ClaimLabels | IgnoreMaxReplicas | IgnoreHostPorts | IgnoreReservations
        | ClaimMemory => services::exceed_capacity,
        IgnoreParallelism | IgnoreStopFirst => |world| services::update(world, UpdateOrder::StopFirst),
        IgnoreStartFirst => |world| services::update(world, UpdateOrder::StartFirst),
        IgnoreDelay | IgnoreAttempts => services::crash_repeatedly,
        DropStop | ReplayAssignment | MeshLacksChange | NetworkLacksChange => services::scale_repeatedly,
        IgnoreData | ShareData => services::replace_slow_writer,
        CallMovedEarly | WriteOn => services::interrupt_move,
        ForgetContainer => nodes::kill_agent_repeatedly,
        LoseRestartNotice => nodes::restart_slowly,
        LeaveAtOnce => nodes::leave,
        IgnoreHostAnswers => nodes::pause_agent,
        HoldNobody => nodes::fail_switch,
        ShunNodeForEver => nodes::fill_disk_briefly,
        FreezeOverview | KeepProblems => nodes::kill_node,
        BlockPreviewName => sites::lose_node_of_preview,
        ExpireRestoredPreview => sites::recover_renewed_preview,
        RollBackWithoutBackups => sites::roll_back_to_backups,
        OverlookBlockedWake => sites::block_wake,
        AwaitStoppedDependency => |world| sites::stop_service(world, "app_db"),
        HoldStoppedSite => |world| sites::stop_service(world, "app_web"),
        OverlookSlowRestart => sites::cut_power,
        TakeLongerName => sites::use_foreign_name,
        WakeDuringRestore => sites::visit_during_restores,
        _ => return None,
    };
    Some(script)
}

pub fn run(script: Script, seed: u64, mutation: Option<Mutation>) -> RunResult {
    let scenario = Scenario { managers: MANAGERS, workers: WORKERS.len(), ..Scenario::scripted() };
    crate::run_world(World::with_scenario(seed, scenario, mutation, false), |world| {
        if script(world).is_none() {
            world.fail_check(INCOMPLETE, "a step of the script failed".to_owned());
        }
    })
}

impl World {
    pub fn run_seconds(&mut self, seconds: u64) {
        self.run_for(Duration::from_secs(seconds));
    }

    /// Stops directly after the event that makes `condition` true.
    pub fn step_until(&mut self, condition: impl Fn(&Self) -> bool) -> Option<()> {
        let end = self.now + STEP_TIMEOUT;
        while !condition(self) {
            let event = self.next_event(end)?;
            self.handle_event(event);
        }
        Some(())
    }

    /// Creates a service and waits for its tasks.
    fn start_service(&mut self, spec: ServiceSpec) -> Option<()> {
        self.submit(CreateService { spec: Arc::new(spec), request_id: None })?.ok()?;
        self.converge().then_some(())
    }

    pub fn change_service(&mut self, name: &str, change: impl FnOnce(&mut ServiceSpec)) -> Option<()> {
        let current = self.committed.service_named(name)?;
        let (service, version, mut spec) = (current.id.to_string(), current.version, current.spec.clone());
        change(Arc::make_mut(&mut spec));
        self.submit(UpdateService { service, version, spec, all_at_once: false })?.ok().map(drop)
    }
}
