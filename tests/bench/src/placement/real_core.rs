//! Places the benchmark's services with a whole manager core. Its agents start and stop tasks at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{CreateService, GetService, Request, ServiceView, UpdateService};
use swarm_manager_core::interface::{Event, MemoryReport, SessionId, TaskMemory};
use swarm_model::{
    AgentMessage, DesiredState, NodeId, Resources, ServiceId, ServiceMode, TaskId, TaskState, TaskStatus,
    Timestamp, UpdateOrder,
};

use super::replay::{Placer, Step, Workload};
use crate::store::apply::{MemoryManager, manager_with_nodes, service};

/// The leader searches for moves this often.
const PASS_INTERVAL: Duration = Duration::from_secs(2);

pub struct RealCore<'a> {
    manager: MemoryManager,
    sizes: &'a [Resources],
    positions: BTreeMap<ServiceId, usize>,
    /// The service of each running task, by node.
    running: Vec<BTreeMap<TaskId, usize>>,
    task_bytes: Vec<u64>,
}

impl<'a> RealCore<'a> {
    pub fn new(sizes: &'a [Resources]) -> anyhow::Result<Self> {
        let mut manager = manager_with_nodes(sizes)?;
        manager.assignments = Some(Vec::new());
        let mut core = Self {
            manager,
            sizes,
            positions: BTreeMap::new(),
            running: vec![BTreeMap::new(); sizes.len()],
            task_bytes: Vec::new(),
        };
        core.end_hour(&[]);
        Ok(core)
    }

    /// Sends the last hour's use, in which newer services have 0, and lets the leader make a pass.
    fn report(&mut self) -> Vec<Step> {
        self.manager.skip(PASS_INTERVAL);
        let reports = (1..).zip(self.running.iter().zip(self.sizes)).map(|(number, (running, size))| {
            let measure = |service: usize| TaskMemory {
                bytes: self.task_bytes.get(service).copied().unwrap_or(0),
                has_anonymous_volumes: false,
            };
            let tasks: BTreeMap<_, _> =
                running.iter().map(|(task, service)| (*task, measure(*service))).collect();
            let used_bytes = tasks.values().map(|it| it.bytes).sum();
            let report =
                MemoryReport { total_bytes: size.memory_bytes, used_bytes, tasks, ..MemoryReport::default() };
            Event::MemoryReported { node: NodeId::from_u128(number), report }
        });
        self.manager.handle_batch(reports);
        self.run_agents()
    }

    fn run_agents(&mut self) -> Vec<Step> {
        let mut steps = Vec::new();
        while let Some(deltas) = self.manager.assignments.replace(Vec::new()).filter(|it| !it.is_empty()) {
            for (session @ SessionId(number), delta) in deltas {
                let (node, mut statuses) = (number as usize - 1, Vec::new());
                for assignment in delta.upsert {
                    let (task, service) = (assignment.task, self.positions[&assignment.service]);
                    let (state, has_changed) = match assignment.desired {
                        DesiredState::Ready => (TaskState::Ready, false),
                        DesiredState::Running => {
                            (TaskState::Running, self.running[node].insert(task, service).is_none())
                        }
                        DesiredState::Shutdown | DesiredState::Remove => {
                            (TaskState::Shutdown, self.running[node].remove(&task).is_some())
                        }
                    };
                    steps.extend(has_changed.then_some(Step {
                        service,
                        node,
                        is_start: state == TaskState::Running,
                    }));
                    statuses.push((task, TaskStatus::new(state, Timestamp::ZERO)));
                }
                if !statuses.is_empty() {
                    self.manager.handle_event(Event::SessionMessage {
                        session,
                        message: AgentMessage::Statuses(statuses),
                    });
                }
            }
        }
        steps
    }
}

impl Placer for RealCore<'_> {
    fn create(
        &mut self,
        Workload { replicas, is_stateless, reservations }: Workload,
    ) -> anyhow::Result<Vec<Step>> {
        let mut spec = service(self.positions.len().try_into()?)?;
        (spec.mode, spec.task.reservations) = (ServiceMode::Replicated { replicas }, reservations);
        spec.update.monitor = Duration::ZERO;
        spec.update.order = Some(if is_stateless { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst });
        let view: ServiceView = self
            .manager
            .request(Request::command(CreateService { spec: Arc::new(spec), request_id: None }))?
            .into_typed();
        self.positions.insert(view.service.id, self.positions.len());
        let mut steps = self.run_agents();
        for _ in steps.len()..replicas as usize {
            steps.extend(self.report());
        }
        Ok(steps)
    }

    fn update(&mut self, position: usize) -> anyhow::Result<Vec<Step>> {
        let service = format!("service-{position}");
        let view: ServiceView =
            self.manager.request(Request::query(GetService(service.clone())))?.into_typed();
        let mut spec = Arc::clone(&view.service.spec);
        Arc::make_mut(&mut spec).task.force_update += 1;
        self.manager.request(Request::command(UpdateService {
            service,
            version: view.service.version,
            spec,
            all_at_once: false,
        }))?;
        Ok(self.run_agents())
    }

    fn end_hour(&mut self, task_bytes: &[u64]) -> Vec<Step> {
        self.task_bytes = task_bytes.to_vec();
        // The reports arrive in the batch in which the hour ends, so the leader never finds them all expired.
        self.manager.skip(Duration::from_hours(1));
        self.report()
    }
}
