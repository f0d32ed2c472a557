//! Generates restores that the leader runs without a client. The test acts as the leader's shell and as the nodes.
//!
//! `RESTORE_SEEDS` sets the number of seeds.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager_core::api::*;
use swarm_manager_core::background::{Work, WorkResult};
use swarm_model::*;
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::with_volumes;

use crate::volumes::volume;

const VOLUMES: [&str; 3] = ["aa", "bb", "cc"];
const ID: &str = "1";

/// What ends the restore early, at one drawn step.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Ending {
    Nothing,
    CorruptBackup,
    Cancelled,
    KeyWithheld,
}

struct Case {
    world: TestWorld,
    node: NodeId,
    ending: (Ending, usize),
    has_key: bool,
    faults_left: u32,
    replaced: BTreeSet<String>,
}

fn failure(kind: RestoreFailureKind) -> WorkResult {
    WorkResult::RestoreFailed(RestoreFailure { kind, reason: "injected".to_owned() })
}

impl Case {
    fn start(seed: u64) -> Self {
        let mut world = TestWorld::with_agents(seed, 3, 3);
        world.run_service(&with_volumes("db", 1, &VOLUMES), 1);
        let DataOwner { node, epoch } = volume(&mut world, "aa").volume.owner;
        let mut node = node.expect("an owner");
        let target = if seed % 3 == 2 {
            world.power_off(world.host_of(node));
            world.run_for(Duration::from_secs(30));
            node = world
                .query(PlanRestore { volume: "aa".to_owned(), node: None, empty_volumes: [].into() })
                .expect("a plan")
                .to
                .id;
            RestoreTarget::OtherNode(NewOwner {
                node: node.to_string(),
                volume: "aa".to_owned(),
                epoch,
                empty_volumes: [].into(),
            })
        } else {
            let (operation, volumes) = (VolumeOperation::Restore, VOLUMES.map(str::to_owned).into());
            world
                .command(HoldVolumes {
                    id: ID.to_owned(),
                    operation,
                    volumes,
                    arguments: Vec::new(),
                    undone_ids: [].into(),
                })
                .expect("a hold");
            RestoreTarget::Held { stop_timeout: Duration::ZERO }
        };
        let step = |name: &str| RestoreStep {
            volume: name.to_owned(),
            node: node.to_string(),
            location: BackupLocation::Directory { path: "/nas".to_owned() },
            source: name.to_owned(),
            backup: "last".to_owned(),
            is_encrypted: true,
            replaces: false,
            together: Vec::new(),
        };
        world
            .command(StartRestore {
                id: ID.to_owned(),
                steps: VOLUMES.map(step).into(),
                target,
                undo: UndoOptions::default(),
            })
            .expect("a restore");
        let endings =
            [Ending::Nothing, Ending::CorruptBackup, Ending::Nothing, Ending::Cancelled, Ending::KeyWithheld];
        let ending = (endings[seed as usize % endings.len()], world.random(0..3) as usize);
        Self { world, node, ending, has_key: true, faults_left: 4, replaced: BTreeSet::new() }
    }

    /// Returns `None` if the attempt is interrupted here.
    fn survive(&mut self) -> Option<()> {
        let Some(left) = self.faults_left.checked_sub(1).filter(|_| self.world.random(0..4) == 0) else {
            return Some(());
        };
        self.faults_left = left;
        match self.world.random(0..4) {
            0 => {
                self.world.run_for(VolumeHold::TIMEOUT * 2);
                return Some(());
            }
            1 => {}
            _ => {
                self.world.change_leader();
                self.has_key = false;
            }
        }
        None
    }

    fn perform(&mut self, run: &RestoreRun, may_be_repeated: bool) -> Option<WorkResult> {
        self.survive()?;
        let Some(step) = run.next_step() else {
            FinishRestore::after(run).map_or(Ok(()), |it| self.world.command(it)).ok()?;
            return self.survive().map(|()| WorkResult::Restored(OldDataOutcome::default()));
        };
        match if self.ending.1 == run.outcomes.len() { self.ending.0 } else { Ending::Nothing } {
            Ending::CorruptBackup => return Some(failure(RestoreFailureKind::Rejected)),
            Ending::Cancelled => return self.world.command(EndRestore(ID.to_owned())).ok().and(None),
            Ending::Nothing if self.has_key => {}
            Ending::Nothing | Ending::KeyWithheld => return Some(WorkResult::KeyMissing),
        }
        let report = |it: &mut Self, event| {
            let update = UpdateHold { id: ID.to_owned(), event, volume: step.volume.clone() };
            if run.hold_id().is_some() {
                it.world.command(update).expect("the hold lasts");
            }
            it.survive()
        };
        if let Some(id) = run.hold_id() {
            let (access, hold) = (VolumeAccessKind::Restore, Some(AccessHold::OfClient(id.to_owned())));
            self.world
                .command(AccessVolume {
                    volume: step.volume.clone(),
                    node: self.node,
                    access,
                    target: Default::default(),
                    hold,
                })
                .expect("the services have stopped");
        }
        report(self, HoldEvent::Replacing)?;
        assert!(self.replaced.insert(step.volume.clone()) || may_be_repeated);
        let host = self.world.host_of(self.node);
        self.world.agents[host].volumes.insert(step.volume.clone());
        self.survive()?;
        report(self, HoldEvent::Replaced).map(|()| WorkResult::Restored(OldDataOutcome::default()))
    }

    fn remedies(&mut self) -> String {
        self.world.run_for(Duration::from_secs(2));
        let overview =
            self.world.query(GetOverview::default()).expect("a leader").expect("a status").overview;
        overview.problems.iter().flat_map(|it| &it.remedies).map(|it| &*it.command).collect()
    }

    fn runs_on_node(&mut self) -> bool {
        self.world.hosts("db").contains(&self.node)
    }

    /// Returns the last state, or `None` if the restore was cancelled.
    fn run(&mut self) -> Option<RestoreState> {
        for _ in 0..1_000 {
            self.world.run_for(Duration::from_millis(500));
            assert!(self.replaced.len().is_multiple_of(VOLUMES.len()) || !self.runs_on_node(), "mixed data");
            let run = self.world.query(GetRestore(ID.to_owned())).expect("a leader")?;
            if !run.is_active() {
                return Some(run.state.clone());
            } else if run.state == RestoreState::AwaitsKey {
                assert!(self.remedies().contains("volume restore --resume 1 --identity"));
                if self.ending == (Ending::KeyWithheld, run.outcomes.len()) {
                    self.world.run_for(Duration::from_mins(2));
                    return Some(RestoreState::AwaitsKey);
                }
                self.has_key = self.world.command(ResumeRestore(ID.to_owned())).is_ok();
            } else if let Some((manager, id, work)) = self.world.take_restore_work()
                && let Work::Restore { run, may_be_repeated } = &*work
            {
                let result =
                    self.perform(run, *may_be_repeated).unwrap_or(failure(RestoreFailureKind::Interrupted));
                self.world.finish_work(manager, id, result);
            }
        }
        panic!("the restore never ends");
    }
}

#[test]
fn generated_restores_end_with_services_on_whole_data_or_with_a_remedy() {
    for seed in 0..std::env::var("RESTORE_SEEDS").map_or(15, |it| it.parse().unwrap()) {
        let mut case = Case::start(seed);
        let ((ending, step), is_held) = (case.ending, seed % 3 != 2);
        println!("seed {seed}: {ending:?} at step {step}");
        match (ending, case.run()) {
            (Ending::Nothing, Some(RestoreState::Done)) => assert_eq!(case.replaced.len(), VOLUMES.len()),
            (Ending::CorruptBackup, Some(RestoreState::Failed(_)))
            | (Ending::Cancelled, None)
            | (Ending::KeyWithheld, Some(RestoreState::AwaitsKey)) => assert_eq!(case.replaced.len(), step),
            other => panic!("seed {seed}: {other:?}"),
        }
        case.world.run_for(VolumeHold::TIMEOUT * 2);
        let is_whole = ending == Ending::Nothing || is_held && step == 0;
        assert_eq!(case.runs_on_node(), is_whole, "seed {seed}");
        assert!(
            is_whole || case.remedies().contains(if is_held { "restore" } else { "swarmctl" }),
            "seed {seed}"
        );
    }
}

#[test]
fn an_undo_replaces_a_restore_and_an_import_is_rejected() {
    let mut case = Case::start(0);
    case.world.wait_running("db", 0);
    let (access, hold) = (VolumeAccessKind::Import, Some(AccessHold::New("3".to_owned())));
    let import =
        AccessVolume { volume: "aa".to_owned(), node: case.node, access, target: Default::default(), hold };
    assert!(case.world.command(import).unwrap_err().to_string().contains("unfinished restore"));
    let (operation, volumes) = (VolumeOperation::Undo, ["bb".to_owned()].into());
    case.world
        .command(HoldVolumes {
            id: "2".to_owned(),
            operation,
            volumes,
            arguments: Vec::new(),
            undone_ids: [].into(),
        })
        .unwrap();
    assert_eq!(case.run(), None);
    assert!(case.world.take_restore_work().is_none());
    case.world.wait_running("db", 1);
}
