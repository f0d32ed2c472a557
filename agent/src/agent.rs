//! The agent's I/O layer: it feeds events to the agent's state machine and performs the effects that it returns.

use std::future::pending;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use swarm_agent_core::{AgentCore, CoreConfig, Effect, Event, Parallelism, RecoveredState};
use swarm_model::{ClusterId, EngineDescription, NodeId, ShutdownNotice, TaskId};
use swarm_network::AddressPlan;
use swarm_proto::v1 as wire;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::clock::Clock;
use crate::core_queries::{CoreQueries, CoreQuery, Neighbour, TaskSummary};
use crate::devices::DeviceWatch;
use crate::event_sender::EventSender;
use crate::executor::Executor;
use crate::logs::LogStreams;
use crate::manager_connections::Managers;
use crate::node_health;
use crate::session::{RequestHandlers, Sessions};
use crate::shutdown::ShutdownHandle;
use crate::status::AgentStatus;
use crate::task_streams::TaskStreams;
use crate::tunnel_check::TunnelProber;

/// The capacity of the state machine's event queue. Senders wait while the queue is full.
const INBOX_CAPACITY: usize = 4_096;
/// The maximum number of events per batch. A larger batch would only delay the effects of its first event.
const MAX_BATCH_EVENTS: usize = 1_024;
/// How long the agent waits for running operations when it stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// This replaces `STOP_TIMEOUT` when the host shuts down. It includes syncing the files of stopped containers.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const QUERY_QUEUE_CAPACITY: usize = 64;

#[derive(Debug, Clone)]
pub struct AgentConfig {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub engine: EngineDescription,
    /// The `host:port` addresses of the managers, used until a manager sends its own list.
    pub managers: Vec<String>,
    pub parallelism: Parallelism,
    /// The directories with CDI device files. Later directories take precedence.
    pub device_directories: Vec<PathBuf>,
}

/// A running agent. Dropping it stops the agent at once, but its containers keep running.
pub struct Agent {
    stop_token: CancellationToken,
    /// Cancelled before `stop_token` if the node is leaving the cluster.
    leave_token: CancellationToken,
    status: watch::Receiver<AgentStatus>,
    driver: AbortOnDropHandle<()>,
    executor: Arc<dyn Executor>,
    events: EventSender,
    queries: CoreQueries,
    _device_watch: Option<AbortOnDropHandle<()>>,
    health_task: AbortOnDropHandle<()>,
}

impl Agent {
    /// Starts an agent. `open` creates its executor and returns the state that an earlier agent left.
    pub fn start<E: Executor, Error>(
        mut config: AgentConfig,
        managers: Managers,
        open: impl FnOnce(EventSender) -> Result<(Arc<E>, RecoveredState), Error>,
    ) -> Result<Self, Error> {
        let (sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        let events = EventSender::new(sender);
        let (executor, recovered) = open(events.clone())?;
        let executor: Arc<dyn Executor> = executor;
        let directories = std::mem::take(&mut config.device_directories);
        let _device_watch = (!directories.is_empty()).then(|| {
            let watch = DeviceWatch::new(directories, config.engine.clone());
            config.engine = watch.engine.clone();
            AbortOnDropHandle::new(tokio::spawn(watch.run(events.clone())))
        });
        let (query_sender, query_inbox) = mpsc::channel(QUERY_QUEUE_CAPACITY);
        let queries = CoreQueries::new(query_sender);
        let hostname: Arc<str> = Arc::from(config.engine.hostname.as_str());
        let health_task =
            node_health::monitor_health(Arc::clone(&executor), queries.clone(), managers.clone());
        let eviction = crate::cache_eviction::run(Arc::clone(&executor), queries.clone());
        let health_task = async {
            tokio::join!(health_task, eviction);
        };
        let health_task =
            AbortOnDropHandle::new(tokio::spawn(swarm_vital::task("node health monitor", health_task)));
        let tasks =
            TaskStreams::new(Arc::clone(&executor), queries.clone(), Arc::clone(&hostname), managers.clone());
        let logs = LogStreams::new(Arc::clone(&executor), queries.clone(), hostname, managers.clone());
        managers.set_addresses(match recovered.node.managers.as_slice() {
            [] => config.managers.clone(),
            known => known.to_vec(),
        });
        let clock = Clock::start();
        let core = AgentCore::new(core_config(config), recovered, clock.now());
        let (status_sender, status) = watch::channel(agent_status(&core));
        let handlers = RequestHandlers { logs, tasks, executor: Arc::clone(&executor) };
        let sessions = Sessions::new(managers, events.clone(), handlers);
        let (stop_token, leave_token) = (CancellationToken::new(), CancellationToken::new());
        let driver = CoreDriver {
            core,
            clock,
            inbox,
            query_inbox,
            executor: Arc::clone(&executor),
            sessions,
            status: status_sender,
        };
        let driver = swarm_vital::task("agent core", driver.run(stop_token.clone(), leave_token.clone()));
        let driver = AbortOnDropHandle::new(tokio::spawn(driver));
        Ok(Self {
            stop_token,
            leave_token,
            status,
            driver,
            executor,
            events,
            queries,
            _device_watch,
            health_task,
        })
    }

    pub fn status(&self) -> watch::Receiver<AgentStatus> {
        self.status.clone()
    }

    /// Returns a handle for announcing that the node restarts, shuts down or leaves.
    pub fn shutdown_handle(&self) -> ShutdownHandle {
        ShutdownHandle::new(self.events.clone(), self.status.clone())
    }

    /// Returns a handle for checking that the other nodes are reachable.
    pub fn tunnel_prober(&self) -> TunnelProber {
        TunnelProber::new(self.queries.clone())
    }

    /// Adds manager addresses and tries them first, because all stored addresses may be outdated.
    pub fn add_managers(&self, managers: Vec<String>) {
        self.events.post(Event::ManagersAdded { managers });
    }

    /// Returns a callback that calls [`Self::add_managers`], for async tasks that do not own the agent.
    pub fn add_managers_callback(&self) -> impl Fn(Vec<String>) + Send + Sync + 'static {
        let events = self.events.clone();
        move |managers| events.post(Event::ManagersAdded { managers })
    }

    /// Stops the agent and closes its session. Containers keep running, and the next agent adopts them.
    pub async fn stop(self) {
        self.stop_driver().await.hand_over().await;
    }

    /// Stops the agent and removes the cluster's containers, networks, records and images from this node. The error
    /// lists what could not be removed and why. To retry, start a new agent and call `leave` again.
    pub async fn leave(self) -> Result<(), String> {
        self.leave_token.cancel();
        let executor = self.stop_driver().await;
        executor.remove_cluster_data().await
    }

    async fn stop_driver(self) -> Arc<dyn Executor> {
        self.health_task.abort();
        self.stop_token.cancel();
        // A panic in the driver would already have aborted the process.
        let _ = self.driver.await;
        self.executor
    }
}

fn core_config(config: AgentConfig) -> CoreConfig {
    CoreConfig {
        cluster: config.cluster,
        node: config.node,
        engine: config.engine,
        managers: config.managers,
        jitter_seed: rand::random(),
        parallelism: config.parallelism,
    }
}

fn agent_status(core: &AgentCore) -> AgentStatus {
    AgentStatus {
        connection: core.connection(),
        task_count: core.task_count(),
        shutdown: core.pending_shutdown().cloned(),
    }
}

struct CoreDriver {
    core: AgentCore,
    clock: Clock,
    inbox: mpsc::Receiver<Event>,
    query_inbox: mpsc::Receiver<CoreQuery>,
    executor: Arc<dyn Executor>,
    sessions: Sessions,
    status: watch::Sender<AgentStatus>,
}

impl CoreDriver {
    async fn run(mut self, stop: CancellationToken, leaving: CancellationToken) {
        self.run_batch(Vec::new());
        while stop.run_until_cancelled(self.run_next_batch()).await.is_some() {}
        let is_host_shutdown =
            self.core.pending_shutdown().is_some_and(|shutdown| shutdown.notice == ShutdownNotice::Shutdown);
        if leaving.is_cancelled() || is_host_shutdown {
            self.run_batch(vec![Event::FinalNoticeDue]);
            while !self.core.is_final_notice_finished() {
                self.run_next_batch().await;
            }
        }
        drop(self.sessions);
        // Keep draining the event queue, because container starts in progress would block on sending their results.
        let drain = async { while self.inbox.recv().await.is_some() {} };
        let limit = if is_host_shutdown { SHUTDOWN_TIMEOUT } else { STOP_TIMEOUT };
        tokio::select! {
            () = self.executor.stop() => {}
            () = drain => {}
            () = tokio::time::sleep(limit) => tracing::warn!("timed out waiting for this node's task operations to finish; stopping the agent anyway"),
        }
    }

    /// Waits for events, a query or the core's next deadline, and handles them. Cancelling the wait loses no event.
    async fn run_next_batch(&mut self) {
        let wakeup = self.core.next_wakeup().map(|at| self.clock.to_instant(at));
        let timer = async {
            match wakeup {
                Some(at) => tokio::time::sleep_until(at.into()).await,
                None => pending().await,
            }
        };
        let mut events = Vec::new();
        tokio::select! {
            received = self.inbox.recv_many(&mut events, MAX_BATCH_EVENTS) => {
                assert!(received > 0, "the sessions hold a sender");
            }
            Some(query) = self.query_inbox.recv() => return self.handle_query(query),
            () = timer => {}
        }
        self.run_batch(events);
    }

    fn run_batch(&mut self, events: Vec<Event>) {
        let now = self.clock.now();
        let mut effects = Vec::new();
        for event in events.into_iter().chain([Event::Wakeup]) {
            self.core.handle(now, event, &mut effects);
        }
        for effect in effects {
            self.perform(effect);
        }
        self.status.send_if_modified(|status| std::mem::replace(status, agent_status(&self.core)) != *status);
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Persist(changes) => self.executor.persist(changes),
            Effect::Execute(operation) => self.executor.start_operation(operation),
            Effect::Connect { session, manager } => self.sessions.connect(session, manager),
            Effect::Register { session, registration } => self.sessions.register(session, &registration),
            Effect::Send { session, message } => {
                self.sessions.send(session, wire::AgentMessage::from(&message));
            }
            Effect::Disconnect { session } => self.sessions.disconnect(session),
        }
    }

    /// Responds to a query. Send errors are ignored, because the requester may have disconnected.
    fn handle_query(&mut self, query: CoreQuery) {
        match query {
            CoreQuery::Task(task, reply) => drop(reply.send(self.task_info(task))),
            CoreQuery::Restart(task, reply) => {
                let in_place = self.core.task(task).is_some_and(|(it, _)| it.spec.restart.in_place);
                self.run_batch(vec![Event::RestartRequested { task }]);
                let _ = reply.send(in_place);
            }
            CoreQuery::SetStopTimeout(task, timeout, reply) => {
                self.run_batch(vec![Event::StopTimeoutSet { task, timeout }]);
                let _ = reply.send(());
            }
            CoreQuery::ExecChanged { task, pid, is_running } => {
                self.run_batch(vec![Event::ExecChanged { task, pid, is_running }]);
            }
            CoreQuery::RunningTasks(reply) => drop(reply.send(self.core.running_tasks().cloned().collect())),
            CoreQuery::NeededImages(reply) => drop(reply.send(Some(self.core.needed_images()))),
            CoreQuery::Neighbours(reply) => drop(reply.send(self.other_nodes().unwrap_or_default())),
        }
    }

    fn task_info(&self, task: TaskId) -> Option<TaskSummary> {
        self.core.task(task).map(|(assignment, status)| TaskSummary {
            assignment: Arc::new(swarm_model::Assignment::clone(assignment)),
            state: status.state,
            service_name: assignment.service_name.clone(),
            slot: assignment.slot,
            check_results: self.core.health_check_results(task).to_vec(),
        })
    }

    fn other_nodes(&self) -> Option<Vec<Neighbour>> {
        let (addressing, nodes) = self.core.node_addresses()?;
        let plan = AddressPlan::new(addressing.gateway_pool).ok()?;
        let own_data_address = nodes.get(&addressing.index).copied().unwrap_or(Ipv4Addr::UNSPECIFIED);
        let others = nodes.iter().filter(|(index, _)| **index != addressing.index);
        let neighbour = |(index, address): (&u16, &Ipv4Addr)| Neighbour {
            node_index: *index,
            tunnel_address: plan.tunnel_address(*index),
            service_address: plan.service_address(*index),
            data_address: *address,
            own_data_address,
            own_tunnel_address: plan.tunnel_address(addressing.index),
            port: addressing.data_port,
        };
        Some(others.map(neighbour).collect())
    }
}
