//! The text output of `explain`.

use std::collections::BTreeSet;

use swarm_proto::v1;

use super::status_text::{Page, format_time};
use crate::display::output::time_ago;
use crate::progress::{task_reason, task_state};

/// The maximum number of events shown. `swarmctl events` lists the rest.
const MAX_EVENTS: usize = 12;
const MAX_TASKS: usize = 20;

impl Page {
    pub fn add_explanation(&mut self, explanation: &v1::Explanation) {
        self.add_bold_line(&explanation.label());
        for problem in &explanation.problems {
            let mut problem = problem.clone();
            // Omit the suggested commands that would only run `explain` again.
            problem.remedies.retain(|remedy| !runs_explain(remedy));
            self.add_problem(&problem);
        }
        if !explanation.facts.is_empty() {
            self.add_line("");
        }
        let width =
            explanation.facts.iter().map(|fact| fact.label().chars().count()).max().unwrap_or_default();
        for fact in &explanation.facts {
            self.add_line(&format!("  {:width$}  {}", fact.label(), fact.value));
        }
        self.add_exclusions(&explanation.exclusions);
        self.add_tasks(&explanation.tasks);
        if !explanation.last_words.is_empty() {
            self.add_heading("Last log lines of the most recently failed task");
            explanation.last_words.iter().for_each(|line| self.add_line(&format!("  {line}")));
        }
        if !explanation.history.is_empty() {
            self.add_heading("Recent events");
        }
        // Repeated events are shown once.
        let mut seen = BTreeSet::new();
        let distinct = explanation.history.iter().filter(|event| {
            let event: &v1::Event = event;
            seen.insert((event.verb.as_str(), event.name.as_str(), event.difference.as_str()))
        });
        for event in distinct.take(MAX_EVENTS) {
            let actor = if event.actor.is_empty() { "system" } else { &event.actor };
            let time = format_time(event.time);
            let text = format!("{time}  {actor}  {} {} {}", event.verb, event.name, event.difference);
            self.add_wrapped(2, &text);
        }
    }

    fn add_heading(&mut self, text: &str) {
        self.add_line("");
        self.add_bold_line(text);
    }

    fn add_exclusions(&mut self, exclusions: &[v1::explanation::Exclusion]) {
        if exclusions.is_empty() {
            return;
        }
        self.add_heading("Nodes that cannot run the task");
        for exclusion in exclusions {
            let closest = match exclusion.closest.as_str() {
                "" => String::new(),
                closest => format!("; closest match is {closest}"),
            };
            self.add_line(&format!("  {:>4}  {}{closest}", exclusion.nodes, exclusion.rule));
        }
    }

    fn add_tasks(&mut self, tasks: &[v1::Task]) {
        if tasks.is_empty() {
            return;
        }
        self.add_heading("Tasks");
        let name = |task: &v1::Task| task.name();
        let shown = &tasks[..tasks.len().min(MAX_TASKS)];
        let names = shown.iter().map(|task| name(task).chars().count()).max().unwrap_or_default();
        let nodes = shown.iter().map(|task| task.node_hostname.chars().count()).max().unwrap_or_default();
        for task in shown {
            let status = task.status.clone().unwrap_or_default();
            let state = format!("{} {}", task_state(status.state()), time_ago(status.at));
            self.add_line(
                format!("  {:names$}  {:nodes$}  {state}", name(task), task.node_hostname).trim_end(),
            );
            if status.state() != v1::TaskState::Running {
                self.add_wrapped(6, task_reason(task));
            }
        }
        if tasks.len() > shown.len() {
            self.add_line(&format!("  and {} more", tasks.len() - shown.len()));
        }
    }
}

fn runs_explain(remedy: &v1::Remedy) -> bool {
    shlex::Shlex::new(&remedy.command).take(2).eq(["swarmctl", "explain"])
}
