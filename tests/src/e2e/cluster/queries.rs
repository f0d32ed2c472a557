//! Reads the state of a test cluster, mostly through `swarmctl`, and waits for expected states.

use std::collections::BTreeSet;

use serde_json::Value;
use swarm_model::STATE_FORMAT;
use swarm_proto::v1::GetClusterRequest;
use swarm_proto::v1::clusters_client::ClustersClient;

use super::Cluster;
use crate::e2e::{Arguments, Output, eventually, poll_until};

/// One line of `service ps`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskRow {
    pub id: String,
    pub name: String,
    pub node: String,
    pub image: String,
    pub desired: String,
    pub state: String,
    pub error: String,
    pub address: String,
}

impl TaskRow {
    fn is_running(&self) -> bool {
        self.state == "Running" && self.desired == "Running"
    }
}

impl Cluster {
    /// Repeats a command on a node until its output is as expected.
    pub fn wait_output(&self, number: u16, arguments: impl Arguments, is_expected: impl Fn(&Output) -> bool) {
        let description = format!("the expected output of swarmctl {arguments:?} on node {number}");
        poll_until(&description, || self.ctl_at(number, arguments), is_expected);
    }

    /// Repeats a command on node 1 until its stdout is as expected. Every attempt must succeed.
    pub fn wait_stdout(&self, arguments: impl Arguments, is_expected: impl Fn(&str) -> bool) {
        let description = format!("the expected output of swarmctl {arguments:?}");
        poll_until(&description, || self.ctl_ok(arguments), |stdout| is_expected(stdout));
    }

    /// Repeats a command on a node until it exits with `code` and its unwrapped stdout contains `text`.
    pub fn wait_text(&self, number: u16, arguments: impl Arguments, code: i32, text: &str) {
        self.wait_output(number, arguments, |it| it.code == code && it.unwrapped().contains(text));
    }

    /// Waits until a task of a service, in any state, is as expected.
    pub fn wait_task(&self, service: &str, is_expected: impl Fn(&TaskRow) -> bool) {
        let description = format!("the expected task of {service}");
        poll_until(&description, || self.tasks(service), |tasks| tasks.iter().any(&is_expected));
    }

    /// All tasks of a service, newest first within each slot.
    pub fn tasks(&self, service: &str) -> Vec<TaskRow> {
        parse_rows(&self.ctl_ok(&format!("service ps --no-trunc --format json {service}")))
            .iter()
            .map(parse_task_row)
            .collect()
    }

    /// The tasks of a service whose current and desired states are both `Running`.
    pub fn running(&self, service: &str) -> Vec<TaskRow> {
        self.tasks(service).into_iter().filter(TaskRow::is_running).collect()
    }

    /// Waits until exactly `count` tasks run, and returns them.
    pub fn wait_running(&self, service: &str, count: usize) -> Vec<TaskRow> {
        eventually(&format!("{count} tasks of {service} run"), || {
            let tasks = self.tasks(service);
            let running: Vec<TaskRow> = tasks.iter().filter(|task| task.is_running()).cloned().collect();
            if running.len() == count { Ok(running) } else { Err(format!("{tasks:?}")) }
        })
    }

    /// Waits until a service is asleep and its tasks have stopped.
    pub fn wait_asleep(&self, service: &str) {
        self.wait_stdout(&["service", "inspect", "--format", "{{.Asleep}}", service], |it| {
            it.trim() == "true"
        });
        let has_stopped = |task: &TaskRow| task.state == "Shutdown";
        poll_until("the tasks stop", || self.tasks(service), |tasks| tasks.iter().all(has_stopped));
    }

    /// The task ID and container PID of every running task of a service.
    pub fn containers(&self, service: &str) -> BTreeSet<(String, i32)> {
        self.running(service).into_iter().map(|task| (task.id.clone(), self.pid(&task.id))).collect()
    }

    /// The leader according to node `number`.
    pub fn leader(&self, number: u16) -> Option<u16> {
        let nodes = self.ctl_at(number, "node ls --format '{{.Hostname}} {{.ManagerStatus}}'").stdout;
        nodes.lines().find_map(|line| line.strip_suffix(" Leader")?.strip_prefix("node-")?.parse().ok())
    }

    pub fn wait_leader(&self, number: u16) -> u16 {
        eventually("there is a leader", || self.leader(number).ok_or_else(|| self.logs()))
    }

    /// The format of the replicated state, or `None` while node 1 reaches no leader.
    pub fn state_format(&self) -> Option<u32> {
        let request = async { ClustersClient::new(self.channel(1).await).get(GetClusterRequest {}).await };
        tokio::runtime::Runtime::new().expect("a runtime").block_on(request).ok()?.into_inner().state_format
    }

    pub fn wait_current_format(&self) {
        poll_until("the state format is raised", || self.state_format(), |it| *it == Some(STATE_FORMAT));
    }

    pub fn wait_voting(&self, managers: usize) {
        eventually("all managers vote", || {
            let output = self.ctl("node ls --format {{.ManagerStatus}}");
            let voting = output.stdout.lines().filter(|line| matches!(*line, "Leader" | "Reachable")).count();
            if voting == managers {
                Ok(())
            } else {
                Err(format!("{voting} of {managers}: {output:?}{}", self.logs()))
            }
        });
    }

    /// The host name and state of every node.
    pub fn node_states(&self) -> Vec<(String, String)> {
        let rows = parse_rows(&self.ctl_ok("node ls --format json"));
        rows.iter().map(|row| (field(row, "Hostname"), field(row, "Status"))).collect()
    }

    pub fn wait_node(&self, number: u16, state: &str) {
        let expected = (format!("node-{number}"), state.to_owned());
        eventually(&format!("{expected:?}"), || {
            let states = self.node_states();
            if states.contains(&expected) { Ok(()) } else { Err(format!("{states:?}")) }
        });
    }

    /// The host PID of a task's container.
    pub fn pid(&self, task: &str) -> i32 {
        let text = self.ctl_ok(&["task", "inspect", task]);
        let objects: Value = serde_json::from_str(&text).expect("JSON");
        let pid = objects[0]["Status"]["ContainerStatus"]["PID"].as_i64().expect("a number");
        i32::try_from(pid).expect("a process number")
    }
}

fn parse_rows(lines: &str) -> Vec<Value> {
    lines.lines().map(|line| serde_json::from_str(line).expect("a JSON line")).collect()
}

fn field(row: &Value, name: &str) -> String {
    row[name].as_str().unwrap_or_default().to_owned()
}

fn parse_task_row(row: &Value) -> TaskRow {
    TaskRow {
        id: field(row, "FullID"),
        name: field(row, "FullName"),
        node: field(row, "Node"),
        image: field(row, "Image"),
        desired: field(row, "DesiredState"),
        state: field(row, "State"),
        error: field(row, "Error"),
        address: field(row, "Address"),
    }
}
