//! Connects the scripted agents to the world's session streams, and injects the faults of their hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager_core::api::AdmitNode;
use swarm_manager_core::interface::{CpuUse, Event, MemoryReport, TaskMemory};
use swarm_model::{
    AgentMessage, EngineDescription, ManagerMessage, NodeId, Registration, ServiceId, ShutdownNotice, Task,
    TaskState,
};

use super::{Agent, TestWorld, specs};
use crate::streams::{ToAgent, ToManager};
use crate::world::SimEvent;

impl TestWorld {
    /// Starts the agent of the next host. A host without a manager is first admitted as a worker.
    pub fn join(&mut self, host: usize) {
        self.add_hosts_up_to(host);
        let node = specs::new_node(host, false);
        if !self.sim.managers[host].is_member {
            self.command(AdmitNode(node.clone())).expect("the node is admitted");
        }
        self.start_agent(host, node.id, node.engine);
    }

    pub(super) fn start_agent(&mut self, host: usize, node: NodeId, engine: EngineDescription) {
        (self.sim.hosts[host].node, self.sim.hosts[host].engine) = (node, engine.clone());
        self.agents.push(Agent::new(node, engine));
        self.schedule_step(host, Duration::ZERO);
    }

    pub fn host_of(&self, node: NodeId) -> usize {
        self.agents.iter().position(|agent| agent.node == node).expect("the node has an agent")
    }

    pub fn agent_of(&mut self, task: &Task) -> &mut Agent {
        let host = self.host_of(task.node.expect("the task has a node"));
        &mut self.agents[host]
    }

    /// Keeps new tasks on all hosts from starting for `time`.
    pub fn delay_starts(&mut self, time: Duration) {
        self.agents.iter_mut().for_each(|agent| agent.starts_at = self.sim.now + time);
    }

    /// Powers off the host without notice: its agent, tasks and connection disappear. Its manager keeps running.
    pub fn power_off(&mut self, host: usize) {
        self.sim.log(&format!("host {host} loses its power"));
        self.agents[host].power_off();
    }

    /// Powers the host on again, with no task running.
    pub fn power_on(&mut self, host: usize) {
        self.sim.log(&format!("host {host} is switched on"));
        self.agents[host].power_on();
        self.schedule_step(host, Duration::ZERO);
    }

    /// Makes the node send a shutdown notice, or cancel its notice if `None` is passed.
    pub fn notify_shutdown(&mut self, host: usize, notice: Option<ShutdownNotice>) {
        self.agents[host].notify_shutdown(notice);
        self.schedule_step(host, Duration::ZERO);
    }

    /// Stops the agent process until it is restarted. Its tasks keep running.
    pub fn stop_agent(&mut self, host: usize) {
        self.agents[host].stopped = true;
        if let Some(stream) = self.agents[host].stream.take() {
            self.sim.queue_to_manager(stream, ToManager::Closed);
        }
    }

    /// Runs the world for `time` without messages from the agent, whose session stays open.
    pub fn pause_agent(&mut self, host: usize, time: Duration) {
        self.agents[host].stopped = true;
        self.run_for(time);
        self.agents[host].stopped = false;
        self.schedule_step(host, Duration::ZERO);
    }

    /// Restarts the agent process. Its tasks keep running.
    pub fn restart_agent(&mut self, host: usize) {
        self.stop_agent(host);
        self.agents[host].stopped = false;
        self.schedule_step(host, Duration::from_millis(100));
    }

    /// Delivers a delayed registration that the agent sent before it had any task, on a session that it has since
    /// closed.
    pub fn register_late(&mut self, host: usize) {
        let stream = self.open_stream(host).expect("the cluster has a leader");
        let registration =
            Registration { statuses: Vec::new(), ..self.agents[host].registration(self.now()) };
        self.sim.queue_to_manager(stream, ToManager::Register(registration));
    }

    pub fn send_from_agent(&mut self, host: usize, message: AgentMessage) {
        if let Some(stream) = self.agents[host].stream {
            self.sim.queue_to_manager(stream, ToManager::Message(message));
        }
    }

    /// Makes the agent report the CPU use of one service.
    pub fn report_cpu(&mut self, host: usize, service: ServiceId, usage: CpuUse) {
        let event = Event::CpuReported { node: self.agents[host].node, services: [(service, usage)].into() };
        self.sim.notify_manager_at_once(self.leader().expect("the cluster has a leader"), event);
    }

    /// Makes the agent report its memory. `task_memory` gets the name of each running task's service.
    pub fn report_memory(
        &mut self,
        host: usize,
        outside_bytes: u64,
        task_memory: impl Fn(&str) -> TaskMemory,
    ) {
        let agent = &self.agents[host];
        let running = agent.tasks().iter().filter(|(_, task)| task.state == TaskState::Running);
        let tasks: BTreeMap<_, _> =
            running.map(|(id, task)| (*id, task_memory(&task.assignment.service_name))).collect();
        let used_bytes = outside_bytes + tasks.values().map(|it| it.bytes).sum::<u64>();
        let report = MemoryReport {
            total_bytes: agent.engine.capacity().memory_bytes,
            used_bytes,
            tasks,
            ..MemoryReport::default()
        };
        let event = Event::MemoryReported { node: agent.node, report };
        self.sim.notify_manager_at_once(self.leader().expect("the cluster has a leader"), event);
    }

    fn schedule_step(&mut self, host: usize, after: Duration) {
        self.sim.schedule(after, SimEvent::HostBatch { host, incarnation: 0 });
    }

    fn open_stream(&mut self, host: usize) -> Option<u64> {
        let leader = self.leader()?;
        Some(self.sim.open_stream(host, leader, swarm_agent_core::SessionId(0)))
    }

    pub(super) fn step_agent(&mut self, host: usize) {
        let (agent, now) = (&self.agents[host], self.now());
        if !agent.is_due(now) || agent.is_powered_off() || agent.stopped {
            return;
        }
        if agent.stream.is_none() {
            let Some(stream) = self.open_stream(host) else {
                return self.schedule_step(host, Duration::from_millis(50));
            };
            self.update_machine(host);
            let registration = self.agents[host].connect(stream, now);
            self.sim.queue_to_manager(stream, ToManager::Register(registration));
        }
        let output = self.agents[host].step(now);
        output.messages.into_iter().for_each(|message| self.send_from_agent(host, message));
        self.schedule_step(host, output.next.since(now).max(Duration::from_micros(50)));
    }

    /// Reports the script's changes to the machine to the checks.
    fn update_machine(&mut self, host: usize) {
        let (machine, agent) = (&mut self.sim.hosts[host], &self.agents[host]);
        if !machine.engine.resources.fits_in(agent.engine.resources) {
            machine.tasks_before_shrink = agent.tasks().keys().copied().collect();
        }
        machine.engine = agent.engine.clone();
    }

    pub(super) fn deliver_to_agent(&mut self, id: u64) {
        let now = self.now();
        let Some(stream) = self.sim.streams.get_mut(&id) else { return };
        let host = stream.host;
        match stream.to_agent.pop_due(now).filter(|_| self.agents[host].stream == Some(id)) {
            Some(ToAgent::Message(message)) => {
                if let ManagerMessage::ProbeHosts(targets) = &message {
                    let responds =
                        |node: &NodeId| self.agents.iter().any(|it| it.node == *node && !it.is_powered_off());
                    let (reachable, unreachable) = targets.iter().map(|it| it.node).partition(responds);
                    self.send_from_agent(host, AgentMessage::HostsReachable(reachable));
                    self.send_from_agent(host, AgentMessage::HostsUnreachable(unreachable));
                }
                for reply in self.agents[host].receive(message, now) {
                    self.send_from_agent(host, reply);
                }
                self.schedule_step(host, Duration::ZERO);
            }
            Some(ToAgent::Closed(_)) => {
                self.agents[host].stream = None;
                self.schedule_step(host, Duration::from_millis(20));
            }
            None => {}
        }
    }
}
