//! `swarm-bench overview`: the core's cost for the first query on a large cluster, and for polls with few changes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_manager_core::api::{GetOverview, OverviewView, Request};
use swarm_manager_core::interface::{Event, SessionId};
use swarm_model::{AgentMessage, NodeId, Task, TaskId, TaskState, TaskStatus, Timestamp};

use super::Report;
use super::statistics::rounded;
use super::store::apply::{MemoryManager, populated_manager, tasks};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Nodes that the tasks are on
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=4_000))]
    nodes: u32,
    /// Services, each of 1,000 tasks
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    services: u32,
    /// Looks of an open view, each after one task has changed
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    looks: u32,
}

/// Fails if an overview is incorrect.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let mut world = populated_manager(options.nodes, options.services)?;
    let all = tasks(&mut world)?;
    let status_event = |node: NodeId, statuses: Vec<(TaskId, TaskStatus)>| Event::SessionMessage {
        session: SessionId(u64::try_from(node.as_u128()).expect("nodes are numbered")),
        message: AgentMessage::Statuses(statuses),
    };
    let status = |task: &Task, state| (task.id, TaskStatus::new(state, Timestamp::ZERO));
    let mut by_node: BTreeMap<NodeId, Vec<(TaskId, TaskStatus)>> = BTreeMap::new();
    for task in &all {
        by_node
            .entry(task.node.context("a task has no node")?)
            .or_default()
            .push(status(task, TaskState::Running));
    }
    by_node.into_iter().for_each(|(node, statuses)| world.handle_event(status_event(node, statuses)));

    let poll =
        |world: &mut MemoryManager, known_version| -> anyhow::Result<(Option<OverviewView>, Duration)> {
            let started = Instant::now();
            let response = world.request(Request::query(GetOverview { service: None, known_version }))?;
            Ok((response.into_typed(), started.elapsed()))
        };
    let (view, first) = poll(&mut world, None)?;
    let mut view = view.context("the first look is answered")?;
    ensure!(view.overview.headline == "All is well", "{}", view.overview.headline);
    let (unchanged, idle) = poll(&mut world, Some(view.changed_at))?;
    ensure!(unchanged.is_none(), "nothing has changed");

    let mut busy = Duration::ZERO;
    for task in all.iter().take(options.looks as usize) {
        let node = task.node.context("a task has no node")?;
        world.handle_event(status_event(node, vec![status(task, TaskState::Failed)]));
        let (changed, took) = poll(&mut world, Some(view.changed_at))?;
        view = changed.context("a task that failed is news")?;
        busy += took;
    }
    ensure!(view.overview.headline.contains("need"), "{}", view.overview.headline);

    let (millis, each) = (|time: Duration| time.as_secs_f64() * 1e3, busy / options.looks);
    let mut report = Report::new(&["what", "figure", "of"]);
    report.row("first look, ms", format!("{:.1}", millis(first)), format!("{} tasks", all.len()));
    report.row("a look after a change, ms", format!("{:.2}", millis(each)), format!("{}", options.looks));
    report.row("a look without one, ms", format!("{:.3}", millis(idle)), String::new());
    let percent = format!("{:.2}", millis(each) / 10.0);
    report.row("open view, % of a core", percent, "one change a second".to_owned());
    report.metric("first_ms", rounded(millis(first)));
    report.metric("changed_ms", rounded(millis(each)));
    Ok(report)
}
