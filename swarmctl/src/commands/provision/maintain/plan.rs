//! The decisions of `cluster maintain`: the order of the nodes, how each is prepared, and when it is safe to go on.
//!
//! The functions do no I/O. They read a [`Snapshot`], which the caller renews before each decision.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::Constraint;
use swarm_proto::v1::service_summary::State as SlotState;
use swarm_proto::v1::{self, ManagerStatus, NodeAvailability, OnNodeLoss};

use crate::cli::RebootPolicy;
use crate::cli::flags::Mode;
use crate::commands::doctor::hostname;
use crate::commands::node_drain::{RESTORE_LABEL, format_names, tasks_with_data};
use crate::commands::provision::health::non_voter_reason;

/// The cluster at one time.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub nodes: Vec<v1::Node>,
    pub services: Vec<v1::Service>,
    pub tasks: Vec<v1::Task>,
    pub overview: v1::ClusterOverview,
}

/// What happens to a node's tasks before its patch and reboot.
#[derive(Debug, PartialEq, Eq)]
pub enum Preparation {
    Drain,
    /// A drain would stop these tasks for the whole patch, and the replacements of the other tasks may need them in
    /// order to start. They keep running instead. The shutdown of the host stops them and moves the other tasks.
    KeepData(Vec<String>),
    /// No other node accepts tasks.
    KeepAll,
    /// An operator has drained the node.
    AlreadyDrained,
}

/// The faults that services had before the first node, which the waits tolerate. Services are identified by ID.
#[derive(Debug, Default)]
pub struct Baseline {
    /// The number of working tasks of each service that lacked some.
    working_tasks: BTreeMap<String, u32>,
    with_problem: BTreeSet<String>,
}

impl Snapshot {
    pub fn node(&self, id: &str) -> Option<&v1::Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the sort key of a node. Nodes that an earlier run may have left behind come first. The leader is last,
    /// so that leadership changes only once.
    pub fn rank(&self, id: &str) -> impl Ord + use<> {
        self.node(id).map(|node| {
            let is_in_service =
                node.state() == v1::NodeState::Ready && availability_to_restore(node).is_none();
            (non_voter_reason(node).is_none(), node.leader, is_in_service, is_manager(node))
        })
    }

    /// Returns the reason why work on the node would endanger the quorum, if any.
    pub fn quorum_risk(&self, id: &str) -> Option<String> {
        self.nodes.iter().filter(|node| node.id != id).find_map(non_voter_reason)
    }

    /// Describes the loss of quorum that a reboot of the node causes, if any.
    pub fn quorum_notice(&self, node: &v1::Node) -> Option<String> {
        let cause = match self.nodes.iter().filter(|node| is_manager(node)).count() {
            1 if is_manager(node) => "this is the only manager",
            2 if is_manager(node) => "the quorum needs both managers",
            _ => return None,
        };
        let is_leased = |service: &v1::Service, task: &v1::Task| {
            task.node_id != node.id && matches!(service.on_node_loss(), OnNodeLoss::Fence | OnNodeLoss::Warm)
        };
        let exception = match &self.live_tasks(is_leased)[..] {
            [] => String::new(),
            names => format!("; these tasks need a lease and are paused after 15 s: {}", format_names(names)),
        };
        Some(format!(
            "{cause}: during the reboot, commands fail and no task is replaced, but tasks on other nodes keep \
             running{exception}"
        ))
    }

    /// Returns the names of the selected tasks that run or are about to run.
    fn live_tasks(&self, is_selected: impl Fn(&v1::Service, &v1::Task) -> bool) -> Vec<String> {
        let services: BTreeMap<&String, &v1::Service> = self.services.iter().map(|it| (&it.id, it)).collect();
        let live = self.tasks.iter().filter(|task| task.is_live());
        let selected =
            live.filter(|task| services.get(&task.service_id).is_some_and(|it| is_selected(it, task)));
        selected.map(|task| task.name()).collect()
    }

    /// Returns the other nodes that accept new tasks.
    fn destinations(&self, node: &v1::Node) -> Vec<&v1::Node> {
        let accepts_tasks = |other: &&v1::Node| {
            let is_active =
                matches!(availability(other), NodeAvailability::Active | NodeAvailability::Unspecified);
            other.id != node.id
                && is_active
                && other.state() == v1::NodeState::Ready
                && other.state_message.is_empty()
        };
        self.nodes.iter().filter(accepts_tasks).collect()
    }

    /// Returns the node's tasks whose constraints exclude every other node that accepts tasks.
    fn pinned_tasks(&self, node: &v1::Node) -> Vec<String> {
        let destinations = self.destinations(node);
        self.live_tasks(|service, task| {
            let placement = service.spec.as_ref().and_then(|spec| spec.task.as_ref()?.placement.as_ref());
            let constraints = placement.map_or(&[][..], |it| &it.constraints[..]);
            task.node_id == node.id
                && !is_global(service)
                && !constraints.is_empty()
                && !destinations.iter().any(|other| satisfies(other, constraints))
        })
    }

    /// Returns the tasks that could not start again after they stopped, because an operator has paused their only node.
    pub fn stranded_tasks(&self, node: &v1::Node) -> Vec<String> {
        if spec_with(node, false).availability() != NodeAvailability::Pause {
            return Vec::new();
        }
        let is_alone = self.destinations(node).is_empty();
        let bound =
            self.live_tasks(|service, task| task.node_id == node.id && (is_alone || is_global(service)));
        let all =
            [bound, self.pinned_tasks(node), tasks_with_data(&self.services, &self.tasks, &node.id)].concat();
        BTreeSet::from_iter(all).into_iter().collect()
    }

    pub fn preparation(&self, node: &v1::Node) -> Preparation {
        let with_data = tasks_with_data(&self.services, &self.tasks, &node.id);
        match availability(node) {
            NodeAvailability::Drain if availability_to_restore(node).is_none() => Preparation::AlreadyDrained,
            _ if !with_data.is_empty() => Preparation::KeepData(with_data),
            NodeAvailability::DrainWithData => Preparation::AlreadyDrained,
            _ if self.destinations(node).is_empty() => Preparation::KeepAll,
            _ => Preparation::Drain,
        }
    }

    /// Returns the tasks that still run on a draining node: those that are moving, and those whose service has a task
    /// that no node accepts. A sidecar follows its primary task and is left out.
    pub fn remaining_tasks(&self, id: &str) -> (Vec<String>, Vec<String>) {
        let unplaced = self.tasks.iter().filter(|task| task.is_live() && task.node_id.is_empty());
        let blocked: BTreeSet<&str> = unplaced.map(|task| task.service_id.as_str()).collect();
        let (mut moving, mut immovable) = (Vec::new(), Vec::new());
        for task in
            self.tasks.iter().filter(|it| it.node_id == id && it.has_container() && it.network_of.is_empty())
        {
            let is_immovable = task.is_live() && blocked.contains(task.service_id.as_str());
            let names = if is_immovable { &mut immovable } else { &mut moving };
            names.push(task.name());
        }
        (moving, immovable)
    }

    pub fn baseline(&self) -> Baseline {
        let degraded = self.lasting_services().filter(|service| working_tasks(service) < service.desired);
        Baseline {
            working_tasks: degraded.map(|service| (service.id.clone(), working_tasks(service))).collect(),
            with_problem: self.service_problems().map(|(subject, _)| subject.id.clone()).collect(),
        }
    }

    /// Describes each service that has fewer working tasks than it should, unless the baseline tolerates that.
    pub fn degraded_services(&self, baseline: &Baseline) -> Vec<String> {
        let is_degraded = |service: &&v1::ServiceSummary| {
            let tolerated = baseline.working_tasks.get(&service.id).copied();
            working_tasks(service) < service.desired.min(tolerated.unwrap_or(u32::MAX))
        };
        let degraded = self.lasting_services().filter(is_degraded);
        degraded.map(|it| format!("{} ({} of {} running)", it.name, it.running, it.desired)).collect()
    }

    /// Describes each service that is worse off than in the baseline.
    pub fn unhealthy_services(&self, baseline: &Baseline) -> Vec<String> {
        let degraded = self.degraded_services(baseline);
        if !degraded.is_empty() {
            return degraded;
        }
        let is_known =
            |id: &String| baseline.with_problem.contains(id) || baseline.working_tasks.contains_key(id);
        let problems = self.service_problems().filter(|(subject, _)| !is_known(&subject.id));
        problems.map(|(subject, problem)| format!("{} ({})", subject.name, problem.cause)).collect()
    }

    /// The services that are not jobs.
    fn lasting_services(&self) -> impl Iterator<Item = &v1::ServiceSummary> {
        let is_job =
            |service: &&v1::Service| service.spec.as_ref().is_some_and(|it| Mode::from_spec(it).is_job());
        let jobs: BTreeSet<&String> =
            self.services.iter().filter(is_job).map(|service| &service.id).collect();
        self.overview.services.iter().filter(move |service| !jobs.contains(&service.id))
    }

    /// The problems of services that are not jobs, without warnings.
    fn service_problems(&self) -> impl Iterator<Item = (&v1::Subject, &v1::Problem)> {
        let lasting: BTreeSet<&String> = self.lasting_services().map(|service| &service.id).collect();
        let problems = self.overview.problems.iter().filter(|problem| !problem.is_warning);
        let affected =
            problems.flat_map(|it| it.subject.iter().chain(&it.others).map(move |subject| (subject, it)));
        affected.filter(move |(subject, _)| lasting.contains(&subject.id))
    }

    /// Describes the work on a node: the steps, followed by their consequences.
    pub fn describe(&self, node: &v1::Node, patches: bool, reboot: Option<RebootPolicy>) -> Vec<String> {
        let preparation = self.preparation(node);
        let drains = preparation == Preparation::Drain;
        let steps = [
            drains.then_some("drain"),
            patches.then_some("patch"),
            reboot.map(|it| if it == RebootPolicy::Always { "reboot" } else { "reboot if required" }),
            drains.then_some("restore availability"),
        ];
        let role = match node.manager_status() {
            _ if node.leader => "leader",
            ManagerStatus::Unspecified => "worker",
            _ => "manager",
        };
        let steps: Vec<&str> = steps.into_iter().flatten().collect();
        let effect = match (preparation, reboot) {
            (Preparation::Drain, _) => None,
            (Preparation::AlreadyDrained, _) => Some("stays drained".to_owned()),
            (Preparation::KeepData(names), Some(_)) => {
                Some(format!("tasks with data stop during the reboot: {}", format_names(&names)))
            }
            (Preparation::KeepData(names), None) => {
                Some(format!("tasks with data keep running: {}", format_names(&names)))
            }
            (Preparation::KeepAll, Some(_)) => {
                Some("no other node accepts tasks: all tasks stop during the reboot".to_owned())
            }
            (Preparation::KeepAll, None) => {
                Some("no other node accepts tasks: all tasks keep running".to_owned())
            }
        };
        let pinned = Some(self.pinned_tasks(node)).filter(|names| reboot.is_some() && !names.is_empty());
        let pinned = pinned.map(|names| {
            format!(
                "tasks whose constraints fit no other node stop during the reboot: {}",
                format_names(&names)
            )
        });
        let notices = effect.into_iter().chain(pinned).chain(reboot.and_then(|_| self.quorum_notice(node)));
        let title = format!("{} ({role}): {}", hostname(node), steps.join(", "));
        std::iter::once(title).chain(notices.map(|notice| format!("  {notice}"))).collect()
    }
}

/// Counts the tasks that run, and those that have completed and need no replacement.
fn working_tasks(service: &v1::ServiceSummary) -> u32 {
    let completed: u32 = service.slots.iter().map(|slot| u32::from(slot.state() == SlotState::Done)).sum();
    service.running + completed
}

fn is_global(service: &v1::Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| matches!(Mode::from_spec(spec), Mode::Global | Mode::GlobalJob))
}

fn satisfies(node: &v1::Node, constraints: &[String]) -> bool {
    constraints.iter().all(|text| Constraint::parse(text).is_ok_and(|it| node.satisfies(&it)))
}

fn is_manager(node: &v1::Node) -> bool {
    node.manager_status() != ManagerStatus::Unspecified
}

fn availability(node: &v1::Node) -> NodeAvailability {
    node.spec.as_ref().map(v1::NodeSpec::availability).unwrap_or_default()
}

/// Returns the availability that the node had before this command drained it, in this run or an earlier one.
pub fn availability_to_restore(node: &v1::Node) -> Option<NodeAvailability> {
    let saved = node.spec.as_ref()?.labels.get(RESTORE_LABEL)?;
    let earlier = if saved == "pause" { NodeAvailability::Pause } else { NodeAvailability::Active };
    (availability(node) == NodeAvailability::Drain).then_some(earlier)
}

/// Returns the node's spec for the time of the drain, or else with its earlier availability.
pub fn spec_with(node: &v1::Node, is_drained: bool) -> v1::NodeSpec {
    let earlier = availability_to_restore(node).unwrap_or_else(|| availability(node));
    let mut spec = node.spec.clone().unwrap_or_default();
    spec.set_availability(if is_drained { NodeAvailability::Drain } else { earlier });
    spec.labels.remove(RESTORE_LABEL);
    if is_drained {
        let saved = if earlier == NodeAvailability::Pause { "pause" } else { "active" };
        spec.labels.insert(RESTORE_LABEL.to_owned(), saved.to_owned());
    }
    spec
}
