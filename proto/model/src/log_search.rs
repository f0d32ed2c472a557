//! Selects logs by name, so that a search also finds services and tasks that the managers no longer know.

use crate::{TaskId, matches_pattern};

/// A shorter name is not taken as a task ID, so that a mistyped service name cannot select a task.
const MIN_TASK_PREFIX_BYTES: usize = 12;

/// A search of a node's logs and log history. It selects the logs that match any name that is not empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogSearch {
    pub service: String,
    /// `SERVICE.SLOT`, `SERVICE.SLOT.TASK_ID` or a task ID. The ID may be shortened.
    pub task: String,
    pub stack: String,
    /// The services whose names start with `STACK_` although they are not in `stack`.
    pub other_services: Vec<String>,
    /// Whether to search the output of containers.
    pub output: bool,
    /// Whether to search the requests to the services' routes.
    pub access_log: bool,
    /// A regular expression. An empty pattern matches every line.
    pub pattern: String,
    pub ignore_case: bool,
    pub until_micros: Option<u64>,
    /// The stack patterns of a scoped caller. Unless the list is empty, only the output of these stacks is selected.
    pub allowed_stacks: Vec<String>,
}

impl LogSearch {
    pub const MAX_PATTERN_BYTES: usize = 1 << 10;

    /// Whether all tasks of a service are selected.
    pub fn selects_service(&self, service: &str, stack: Option<&str>) -> bool {
        service == self.service || (!self.stack.is_empty() && stack == Some(&self.stack))
    }

    pub fn selects_output(&self, service: &str, stack: Option<&str>, slot: u32, task: TaskId) -> bool {
        let is_named = || {
            let id = task.to_string();
            let in_service = self.task.strip_prefix(service).and_then(|rest| rest.strip_prefix('.'));
            let (named_slot, prefix) =
                in_service.map_or(("", ""), |it| it.split_once('.').unwrap_or((it, "")));
            (named_slot.parse() == Ok(slot) && id.starts_with(prefix))
                || (self.task.len() >= MIN_TASK_PREFIX_BYTES && id.starts_with(&self.task))
        };
        let is_allowed = self.allowed_stacks.is_empty()
            || stack.is_some_and(|stack| self.allowed_stacks.iter().any(|it| matches_pattern(it, stack)));
        self.output
            && is_allowed
            && (self.selects_service(service, stack) || (!self.task.is_empty() && is_named()))
    }

    /// Whether a service's lines in the access log are selected. These lines name no stack, so the name decides.
    pub fn selects_requests(&self, service: &str) -> bool {
        let is_in_stack =
            self.has_stack_prefix(service) && !self.other_services.iter().any(|it| it == service);
        self.access_log && (service == self.service || is_in_stack)
    }

    pub fn has_stack_prefix(&self, service: &str) -> bool {
        !self.stack.is_empty() && service.strip_prefix(&self.stack).is_some_and(|rest| rest.starts_with('_'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scope_selects_only_the_output_that_was_stored_with_one_of_its_stacks() {
        let task = TaskId::from_u128(u128::MAX / 3);
        let all = LogSearch { output: true, allowed_stacks: vec!["a".to_owned()], ..LogSearch::default() };
        for search in [
            LogSearch { service: "a_b_web".to_owned(), ..all.clone() },
            LogSearch { task: "a_b_web.1".to_owned(), ..all.clone() },
            LogSearch { task: task.to_string(), ..all.clone() },
        ] {
            let selects = |stack| search.selects_output("a_b_web", stack, 1, task);
            assert_eq!([Some("a"), Some("a_b"), None].map(selects), [true, false, false], "{search:?}");
        }
        assert!(!LogSearch { stack: "b".to_owned(), ..all }.selects_output("b_web", Some("b"), 1, task));
    }

    #[test]
    fn names_select_services_slots_tasks_and_stacks() {
        let task = TaskId::from_u128(u128::MAX / 3);
        let (id, all) =
            (task.to_string(), LogSearch { output: true, access_log: true, ..LogSearch::default() });
        for (name, expected) in [
            ("a_web.2", true),
            (&format!("a_web.2.{}", &id[..3]), true),
            (&id[..12], true),
            (&id[..3], false),
            ("a_web.2.-", false),
            ("a_web.20", false),
            ("a_we.2", false),
            ("", false),
        ] {
            let search = LogSearch { task: name.to_owned(), ..all.clone() };
            assert_eq!(search.selects_output("a_web", Some(""), 2, task), expected, "{name}");
            assert!(!search.selects_requests("a_web"));
        }
        let stack = LogSearch { stack: "a".to_owned(), other_services: vec!["a_b_web".to_owned()], ..all };
        assert!(
            stack.selects_output("x", Some("a"), 1, task)
                && !stack.selects_output("a_b_web", Some("a_b"), 1, task)
        );
        assert_eq!(["a_web", "a_b_web", "ab_web"].map(|it| stack.selects_requests(it)), [true, false, false]);
    }
}
