//! A slot: one of the places that a service's replicas take, with all attempts to fill it.

use swarm_model::{DesiredState, Outcome, Service, TaskId, TaskState, Timestamp, UpdateOrder};

use super::attempt::Attempt;
use super::plan::TaskAction;
use super::plan_builder::PlanBuilder;
use super::target_spec::{Phase, Target};
use super::{Carrier, NodeCondition, Remark, Room, SlotData};

#[derive(Debug)]
pub(super) struct Slot<'a> {
    /// 1 to n.
    pub number: u32,
    /// Oldest first.
    pub attempts: Vec<Attempt<'a>>,
}

/// What a new attempt starts from.
#[derive(Debug, Clone, Copy)]
pub(super) struct Beginning {
    pub revision: u64,
    pub restarts: u32,
    pub not_before: Option<Timestamp>,
}

impl Beginning {
    /// A first attempt.
    pub fn of(revision: u64) -> Self {
        Self { revision, restarts: 0, not_before: None }
    }
}

impl<'a> Slot<'a> {
    pub fn live(&self) -> impl DoubleEndedIterator<Item = &Attempt<'a>> {
        self.attempts.iter().filter(|attempt| attempt.is_live())
    }

    /// Whether what happens next hangs on a task coming up: it takes the place of another, or is only prepared yet.
    pub fn awaits_start(&self) -> bool {
        let mut live = self.live();
        live.next().is_some_and(|first| first.desired == DesiredState::Ready || live.next().is_some())
    }

    /// Whether its last task ended well, on a node that is still there.
    pub fn did_its_work(&self) -> bool {
        let ended_well = |end: &Outcome| end.state == TaskState::Complete;
        let last = self.attempts.last().filter(|last| last.condition != NodeCondition::Gone);
        last.and_then(Attempt::own_end).is_some_and(ended_well)
    }

    /// Whether a task of it runs.
    pub fn is_served(&self) -> bool {
        self.live().any(Attempt::is_running)
    }

    /// Nothing is decided about it until the node of its task was heard of.
    pub fn is_frozen(&self) -> bool {
        self.live().any(|attempt| attempt.condition == NodeCondition::Unknown)
    }

    /// Its data is on a node that is down, with a task that did not end.
    pub fn awaits_node(&self) -> bool {
        self.attempts.iter().any(Attempt::awaits_node)
    }

    /// The same, and no lease that ends would let another task go on with the data.
    pub fn awaits_node_only(&self, service: &Service) -> bool {
        self.attempts.iter().any(|it| it.awaits_node() && !(it.is_leased && service.spec.is_fenced()))
    }

    /// Why the update must not begin with this slot: it would stop a running task for a successor that fits nowhere. With
    /// start-first, a successor that may run on any node is created anyway and waits for one.
    pub fn lack_of_room(&self, order: UpdateOrder) -> Option<Remark> {
        let slot = self.number;
        if self.has_running_with(Room::Nowhere) {
            return Some(Remark::NoRoomBesideData { slot });
        }
        (order == UpdateOrder::StopFirst && self.has_running_with(Room::NoNode))
            .then_some(Remark::NoRoomForSuccessor { slot })
    }

    /// Its successor has room only once it has ended.
    pub fn takes_successors_room(&self) -> bool {
        self.has_running_with(Room::InItsPlace)
    }

    fn has_running_with(&self, room: Room) -> bool {
        self.live().any(|attempt| attempt.room == room && attempt.is_running())
    }

    /// The attempt that fills the slot as it should be filled: of the wanted spec, on a node where it may stay. One
    /// that runs is preferred, then the newest.
    pub fn holder(&self, target: &Target<'_>) -> Option<&Attempt<'a>> {
        self.live()
            .filter(|attempt| target.is_current(attempt.revision) && !attempt.must_leave())
            .max_by_key(|attempt| (attempt.is_running(), attempt.age_order()))
    }

    /// What fills the slot until an update comes to it: of another spec, on a node where it may stay.
    pub fn stand_in(&self, target: &Target<'_>) -> Option<&Attempt<'a>> {
        let other = |attempt: &&Attempt<'_>| !attempt.must_leave() && !target.is_current(attempt.revision);
        self.live().filter(other).max_by_key(|attempt| (attempt.is_running(), attempt.age_order()))
    }

    /// The attempt whose fate decides what the slot needs, where no attempt holds it: the newest live one or the one
    /// that was to replace it; without a live one, the last that ended.
    pub fn decisive(&self, target: &Target<'_>) -> Option<usize> {
        let position = self.attempts.iter().rposition(Attempt::is_live);
        if let Some(base) = position {
            let revision = self.attempts[base].revision;
            let replaces = |attempt: &Attempt<'_>| {
                !attempt.is_superseded()
                    && (attempt.revision == revision || target.is_current(attempt.revision))
            };
            return self.attempts[base..].iter().rposition(replaces).map(|offset| base + offset);
        }
        // A paused update leaves a slot with what it had; otherwise what matters is how the wanted revision fares.
        let prefer_wanted = target.phase() != Phase::UpdatePaused;
        let ended = self.attempts.iter().enumerate().filter(|(_, attempt)| !attempt.is_superseded());
        let last = ended.max_by_key(|(at, attempt)| {
            let wanted = prefer_wanted && attempt.revision == target.revision();
            (wanted, attempt.outcome.as_ref().map(|end| end.at), *at)
        });
        last.map(|(at, _)| at)
    }

    /// What a replacement is put beside: the newest attempt that runs and may do so until the replacement does. One that was
    /// lost with its node may run, which is worth less.
    pub fn serving(&self, target: &Target<'_>) -> Option<TaskId> {
        let serving = self.live().filter(|attempt| attempt.may_run() && attempt.may_run_beside(target));
        serving.max_by_key(|attempt| (attempt.is_running(), attempt.age_order())).map(|attempt| attempt.id)
    }

    /// The revision of what replaces `ended` in the slot. While an update is under way, only the update moves a slot to
    /// the new revision: a crash elsewhere must not spread what may be broken. A rollback never goes back to what it
    /// leaves.
    pub fn successor_revision(&self, ended: u64, target: &Target<'_>) -> u64 {
        let begun = match target.phase() {
            // What the update has begun, it does not go on with; what served beside it is restored.
            Phase::UpdatePaused => false,
            Phase::Settled | Phase::Updating | Phase::RollingBack | Phase::RollbackPaused => {
                self.attempts.iter().any(|attempt| attempt.revision == target.revision())
            }
        };
        if target.keeps_revision(ended) && !begun { ended } else { target.revision() }
    }

    /// The slot's first attempt at the revision that is rolled out tells since when the slot is under way.
    pub fn is_first_of_update(&self, attempt: &Attempt<'_>, target: &Target<'_>) -> bool {
        target.phase() != Phase::Settled
            && (self.attempts.iter().find(|first| first.revision == target.revision()))
                .is_some_and(|first| first.id == attempt.id)
    }

    /// Tells the chosen attempts that have not ended to stop. What never had a node is forgotten at once.
    pub fn stop_where(&mut self, builder: &mut PlanBuilder<'_>, chosen: impl Fn(&Attempt<'a>) -> bool) {
        self.attempts.retain_mut(|attempt| {
            if !attempt.is_live() || !chosen(attempt) {
                return true;
            }
            if attempt.condition == NodeCondition::Unplaced {
                builder.act(TaskAction::Forget { id: attempt.id });
                return false;
            }
            attempt.stop(builder);
            true
        });
    }

    /// Adds an attempt beside the one that `keep` names; all other live ones stop. With stop-first it is only prepared
    /// until what stops has ended, and where nothing runs, until others are so far that it may begin. So is a guest until its carrier runs.
    pub fn replace(
        &mut self,
        builder: &mut PlanBuilder<'_>,
        keep: Option<TaskId>,
        beginning: Beginning,
        order: UpdateOrder,
    ) {
        self.stop_where(builder, |attempt| Some(attempt.id) != keep);
        let waits = match order {
            UpdateOrder::StopFirst => self.attempts.iter().any(Attempt::is_stopping),
            UpdateOrder::StartFirst => false,
        } || builder.waits.tasks.is_some() && !self.is_served()
            || builder.has_guests;
        let desired =
            if waits || beginning.not_before.is_some() { DesiredState::Ready } else { DesiredState::Running };
        self.add(builder, desired, beginning);
    }

    pub fn add(&mut self, builder: &mut PlanBuilder<'_>, desired: DesiredState, beginning: Beginning) {
        let id = builder.new_task_id();
        builder.act(TaskAction::Create {
            id,
            slot: self.number,
            desired,
            not_before: beginning.not_before,
            restarts: beginning.restarts,
            revision: beginning.revision,
        });
        self.attempts.push(Attempt {
            id,
            revision: beginning.revision,
            created_at: builder.now,
            desired,
            desired_since: builder.now,
            not_before: beginning.not_before,
            restarts: beginning.restarts,
            node: None,
            condition: NodeCondition::Unplaced,
            volumes: SlotData::None,
            data: SlotData::Here,
            is_leased: false,
            unleased: None,
            room: Room::Enough,
            carrier: if builder.has_guests { Carrier::Comes } else { Carrier::None },
            is_bound: false,
            observed: None,
            outcome: None,
        });
    }
}
