//! Go templates with Docker's functions, for `--format` and for a task's environment, host name, mounts and configs.
//!
//! Any deployer can write a template, so the time and memory of an expansion are limited.

mod functions;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use gotmpl::{MissingKey, Value, tmap};
use serde::Serialize;

use crate::host_access::{is_normalized_path, static_prefix};
use crate::{
    Assignment, ContainerSpec, EngineDescription, FileContent, FileKind, NodeId, ServiceId, ServiceSpec,
    TaskId,
};
use functions::OutputBudget;

/// The limit for the iterations of all loops in one expansion. It exceeds the length of any list in a cluster.
const MAX_LOOP_ITERATIONS: u64 = 100_000;
/// The limit for all actions executed within loops, which takes a few tenths of a second to reach.
const MAX_LOOP_STEPS: u64 = 2_000_000;
const MAX_ELSE_BRANCHES: usize = 200;
/// The maximum output of a template, which exceeds the size of the largest config.
const MAX_OUTPUT_BYTES: usize = 8 << 20;
/// The maximum number of characters of a template or key that an error message quotes.
const MAX_QUOTED_CHARS: usize = 200;
/// The maximum length of a host or volume name, which is DNS's limit.
const MAX_NAME_BYTES: usize = 253;

pub struct Template {
    engine: gotmpl::Template,
    budget: OutputBudget,
}

/// A template function that looks up a text by name, e.g. `{{secret "password"}}`. It returns `None` if not found.
pub type TemplateLookup = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// A template is invalid, or cannot be expanded with the given values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("template {text:?}: {reason}")]
    Syntax { text: String, reason: String },
    #[error("unknown field .{field}; known fields: {}", known.join(", "))]
    UnknownField { field: String, known: Vec<String> },
    #[error("template: {0}")]
    Failed(String),
    #[error("{kind} {name}: {source}")]
    File { kind: FileKind, name: String, source: Box<TemplateError> },
}

impl Template {
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        Self::parse_with(text, [])
    }

    /// Parses a template that may call `lookups` in addition to Docker's functions.
    pub fn parse_with(
        text: &str,
        lookups: impl IntoIterator<Item = (&'static str, TemplateLookup)>,
    ) -> Result<Self, TemplateError> {
        let syntax_error = |reason: &str| TemplateError::Syntax {
            text: text.chars().take(MAX_QUOTED_CHARS).collect(),
            reason: reason.to_owned(),
        };
        let actions =
            text.split("{{").skip(1).map(|action| action.trim_start_matches(['-', ' ', '\t', '\r', '\n']));
        // Limit the `else` branches, because the template engine nests each one inside the previous one.
        if actions.clone().filter(|action| action.starts_with("else")).count() > MAX_ELSE_BRANCHES {
            return Err(syntax_error(&format!("too many `else` branches: the limit is {MAX_ELSE_BRANCHES}")));
        }
        // Reject nesting, because templates that each call the next one twice take exponential time.
        if actions.clone().any(|action| action.starts_with("template") || action.starts_with("block")) {
            return Err(syntax_error("nested templates (the template and block actions) are not supported"));
        }
        let budget = OutputBudget::default();
        let iterations = MAX_LOOP_ITERATIONS.min(MAX_LOOP_STEPS / (actions.count() as u64 + 1));
        let engine = gotmpl::Template::new("").missing_key(MissingKey::Error).max_range_iters(iterations);
        let engine = lookups
            .into_iter()
            .fold(functions::register_functions(engine, &budget), |engine, (name, lookup)| {
                budget.register_lookup(engine, name, lookup)
            });
        let engine = engine.parse(text).map_err(|error| syntax_error(&error.to_string()))?;
        Ok(Self { engine, budget })
    }

    /// Expands the template. Fails on an unknown field, an invalid operation on a value, or too much output.
    pub fn expand(&self, values: &impl Serialize) -> Result<String, TemplateError> {
        let values = gotmpl::to_value(values).map_err(|error| TemplateError::Failed(error.to_string()))?;
        self.expand_with(&values)
    }

    pub(crate) fn expand_with(&self, values: &Value) -> Result<String, TemplateError> {
        self.budget.reset();
        let mut expanded = BoundedOutput(String::new());
        match self.engine.execute_fmt(&mut expanded, values) {
            Ok(()) => Ok(expanded.0),
            Err(gotmpl::TemplateError::MissingKey { key }) => {
                let known = match values {
                    Value::Map(fields) => fields.keys().map(ToString::to_string).collect(),
                    _ => Vec::new(),
                };
                Err(TemplateError::UnknownField {
                    field: key.chars().take(MAX_QUOTED_CHARS).collect(),
                    known,
                })
            }
            // The only writer is `BoundedOutput`, which fails at its size limit.
            Err(gotmpl::TemplateError::Write) => Err(TemplateError::Failed(format!(
                "the output exceeds the limit of {MAX_OUTPUT_BYTES} bytes"
            ))),
            Err(error) => Err(TemplateError::Failed(error.to_string())),
        }
    }
}

struct BoundedOutput(String);

impl fmt::Write for BoundedOutput {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.0.len() + text.len() > MAX_OUTPUT_BYTES {
            return Err(fmt::Error);
        }
        self.0.push_str(text);
        Ok(())
    }
}

/// The values that a task's templates can use, under Docker's field names.
#[derive(Debug, Clone, Copy)]
pub struct TemplateContext<'a> {
    pub service: ServiceId,
    pub service_name: &'a str,
    pub service_labels: &'a BTreeMap<String, String>,
    pub task: TaskId,
    pub slot: u32,
    pub node: NodeId,
    pub hostname: &'a str,
    pub os: &'a str,
    pub arch: &'a str,
    /// See [`ContainerSpec::literal_text`]. Secrets and configs that are templates are still expanded.
    pub literal_text: bool,
}

const TASK_FIELDS: [&str; 10] = [
    "Service.ID",
    "Service.Name",
    "Service.Labels.KEY",
    "Task.ID",
    "Task.Name",
    "Task.Slot",
    "Node.ID",
    "Node.Hostname",
    "Node.Platform.OS",
    "Node.Platform.Architecture",
];

impl<'a> TemplateContext<'a> {
    pub fn new(assignment: &'a Assignment, node: NodeId, engine: &'a EngineDescription) -> Self {
        Self {
            service: assignment.service,
            service_name: &assignment.service_name,
            service_labels: &assignment.service_labels,
            task: assignment.task,
            slot: assignment.slot,
            node,
            hostname: &engine.hostname,
            os: &engine.platform.os,
            arch: &engine.platform.arch,
            literal_text: assignment.spec.container.literal_text,
        }
    }

    /// Returns the context of a hypothetical task of this service, to find template errors before any task exists.
    pub fn example(spec: &'a ServiceSpec) -> Self {
        Self { literal_text: spec.task.container.literal_text, ..Self::example_of(&spec.name, &spec.labels) }
    }

    fn example_of(service_name: &'a str, service_labels: &'a BTreeMap<String, String>) -> Self {
        Self {
            service: ServiceId::from_u128(1),
            service_name,
            service_labels,
            task: TaskId::from_u128(1),
            slot: 1,
            node: NodeId::from_u128(1),
            hostname: "node-1",
            os: "linux",
            arch: "amd64",
            literal_text: false,
        }
    }

    fn template_values(&self) -> Value {
        let Self { service, service_name, service_labels, task, slot, node, hostname, os, arch, .. } = self;
        let name = format!("{service_name}.{slot}.{task}");
        tmap! {
            "Service" => tmap! { "ID" => service.to_string(), "Name" => service_name, "Labels" => service_labels },
            "Task" => tmap! { "ID" => task.to_string(), "Name" => name, "Slot" => slot.to_string() },
            "Node" => tmap! {
                "ID" => node.to_string(),
                "Hostname" => hostname,
                "Platform" => tmap! { "OS" => os, "Architecture" => arch },
            },
        }
    }

    pub fn expand(&self, text: &str) -> Result<String, TemplateError> {
        if self.literal_text { Ok(text.to_owned()) } else { self.expand_with(text, []) }
    }

    /// Expands a name cheaply enough for the leader to do it for thousands of tasks. Returns `None` if the template
    /// does more than insert fields.
    pub fn expand_fields(&self, text: &str) -> Option<String> {
        let is_field = |action: &str| action.trim_start_matches(['-', ' ']).starts_with('.');
        let is_cheap = text.len() <= MAX_NAME_BYTES
            && !text.contains(['|', '('])
            && text.split("{{").skip(1).all(is_field);
        is_cheap.then(|| self.expand(text).ok())?.filter(|name| name.len() <= MAX_NAME_BYTES)
    }

    /// Expands `text` with additional functions: see [`Template::parse_with`].
    pub fn expand_with(
        &self,
        text: &str,
        lookups: impl IntoIterator<Item = (&'static str, TemplateLookup)>,
    ) -> Result<String, TemplateError> {
        if !text.contains("{{") {
            return Ok(text.to_owned());
        }
        let Template { engine, budget } = Template::parse_with(text, lookups)?;
        let template = Template { engine: engine.func("index", functions::index_or_empty), budget };
        template.expand_with(&self.template_values()).map_err(with_task_fields)
    }

    /// Whether `text` is a valid template that uses only a task's fields, and so is not for another program.
    pub fn is_task_template(text: &str) -> bool {
        let actions = text.split("{{").skip(1).filter_map(|rest| Some(rest.split_once("}}")?.0));
        let mut words = actions.flat_map(|action| action.split([' ', '(', '$']));
        if !words.any(|word| [".Node.", ".Service.", ".Task."].iter().any(|field| word.starts_with(field))) {
            return false;
        }
        // The service may have any label.
        let is_end = |c: char| !c.is_alphanumeric() && c != '_';
        let keys = text.split(".Labels.").skip(1).filter_map(|rest| rest.split(is_end).next());
        let labels: BTreeMap<_, _> = keys.map(|key| (key.to_owned(), String::new())).collect();
        let expanded = TemplateContext::example_of("service", &labels).expand(text);
        !matches!(expanded, Err(TemplateError::Syntax { .. } | TemplateError::UnknownField { .. }))
    }

    /// Checks that the content of a secret or config is a valid template.
    pub fn check_file(text: &str) -> Result<(), TemplateError> {
        let lookups =
            ["secret", "config", "env"].map(|name| (name, Arc::new(|_: &str| None) as TemplateLookup));
        Template::parse_with(text, lookups).map(drop)
    }

    /// Returns the contents of the task's secrets and configs, in order. Templates are expanded, and must be UTF-8.
    /// They can use the task's variables and other files: `{{env "MODE"}}`, `{{secret "password"}}`.
    pub fn expand_files(
        &self,
        container: &ContainerSpec,
        files: Vec<(FileContent, bool)>,
    ) -> Result<Vec<FileContent>, TemplateError> {
        if !files.iter().any(|(_, is_template)| *is_template) {
            return Ok(files.into_iter().map(|(content, _)| content).collect());
        }
        let by_name = |kind: FileKind| -> TemplateLookup {
            let own = container.files.iter().zip(&files).filter(|(usage, _)| usage.file.kind == kind);
            let named =
                own.flat_map(|(usage, (content, _))| usage.template_names().map(move |name| (name, content)));
            let named: BTreeMap<String, FileContent> =
                named.map(|(name, content)| (name.to_owned(), content.clone())).collect();
            Arc::new(move |name| String::from_utf8(named.get(name)?.0.to_vec()).ok())
        };
        let env = container.env.iter().filter_map(|variable| variable.split_once('='));
        let env = env.map(|(name, value)| Ok((name.to_owned(), self.expand(value)?)));
        let env: BTreeMap<String, String> = env.collect::<Result<_, _>>()?;
        let env: TemplateLookup = Arc::new(move |name| Some(env.get(name).cloned().unwrap_or_default()));
        let lookups =
            [("secret", by_name(FileKind::Secret)), ("config", by_name(FileKind::Config)), ("env", env)];
        let expand = |content: &FileContent| {
            let text = std::str::from_utf8(&content.0);
            let text =
                text.map_err(|_| TemplateError::Failed("the content is not valid UTF-8".to_owned()))?;
            Ok(FileContent(self.expand_with(text, lookups.clone())?.into()))
        };
        let expanded = container.files.iter().zip(&files).map(|(usage, (content, is_template))| {
            let named = |source| TemplateError::File {
                kind: usage.file.kind,
                name: usage.file.name.clone(),
                source: Box::new(source),
            };
            if *is_template { expand(content).map_err(named) } else { Ok(content.clone()) }
        });
        expanded.collect()
    }

    /// Expands a host path. Fails if the result leaves the directory that precedes the first placeholder.
    pub fn expand_path(&self, text: &str) -> Result<String, TemplateError> {
        let expanded = self.expand(text)?;
        let path = Path::new(&expanded);
        if text.contains("{{") && !(is_normalized_path(path) && path.starts_with(static_prefix(text))) {
            let shown: String = expanded.chars().take(MAX_QUOTED_CHARS).collect();
            return Err(TemplateError::Failed(format!(
                "the template's expanded path {shown:?} must stay inside {:?}",
                static_prefix(text)
            )));
        }
        Ok(expanded)
    }
}

fn with_task_fields(error: TemplateError) -> TemplateError {
    match error {
        TemplateError::UnknownField { field, .. } => {
            let known = TASK_FIELDS.iter().map(|field| format!(".{field}")).collect();
            TemplateError::UnknownField { field, known }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests;
