//! Go's templates with Docker's functions: for `--format`, and for what a task is told about itself in its environment, host name,
//! mounts and configs.
//!
//! Whoever writes a template may be anybody who may deploy: it cannot make the process that fills it work or remember without end.

mod functions;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use gotmpl::{MissingKey, Value, tmap};
use serde::Serialize;

use crate::host_access::{fixed_part, is_plain};
use crate::{
    Assignment, ContainerSpec, Content, EngineDescription, FileKind, NodeId, ServiceId, ServiceSpec, TaskId,
};
use functions::Budget;

/// Rounds of all loops of one filling: more than any list of a cluster is long.
const MAX_ROUNDS: u64 = 100_000;
/// And of all actions within loops: some tenths of a second.
const MAX_STEPS: u64 = 2_000_000;
/// `else`, and `else if`.
const MAX_BRANCHES: usize = 200;
/// Longest text that a template gives: more than the largest config.
const MAX_FILLED_BYTES: usize = 8 << 20;
/// Of a template or a key that was refused, as much as is repeated.
const MAX_SHOWN: usize = 200;
/// Of a host or a volume: as in DNS.
const MAX_NAME_BYTES: usize = 253;

/// A template that was understood.
pub struct Template {
    engine: gotmpl::Template,
    budget: Budget,
}

/// Gives a text by its name, as `{{secret "password"}}` does; `None`: there is none.
pub type Lookup = Arc<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// Why a template was refused, or does not fit what it is filled with.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("template {text:?}: {reason}")]
    Syntax { text: String, reason: String },
    #[error("unknown field .{field}; known fields: {}", known.join(", "))]
    Unknown { field: String, known: Vec<String> },
    #[error("template: {0}")]
    Failed(String),
    #[error("{kind} {name}: {source}")]
    File { kind: FileKind, name: String, source: Box<TemplateError> },
}

impl Template {
    /// # Errors
    /// It is no template; says where.
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        Self::parse_with(text, [])
    }

    /// With functions beside Docker's.
    ///
    /// # Errors
    /// As [`Self::parse`].
    pub fn parse_with(
        text: &str,
        lookups: impl IntoIterator<Item = (&'static str, Lookup)>,
    ) -> Result<Self, TemplateError> {
        let refused = |reason: &str| TemplateError::Syntax {
            text: text.chars().take(MAX_SHOWN).collect(),
            reason: reason.to_owned(),
        };
        let actions =
            text.split("{{").skip(1).map(|action| action.trim_start_matches(['-', ' ', '\t', '\r', '\n']));
        // The engine parses each of them inside of the one before.
        if actions.clone().filter(|action| action.starts_with("else")).count() > MAX_BRANCHES {
            return Err(refused(&format!("too many `else` branches: the limit is {MAX_BRANCHES}")));
        }
        // A few that name each other twice go on for ever.
        if actions.clone().any(|action| action.starts_with("template") || action.starts_with("block")) {
            return Err(refused("nested templates (the template and block actions) are not supported"));
        }
        let budget = Budget::default();
        let rounds = MAX_ROUNDS.min(MAX_STEPS / (actions.count() as u64 + 1));
        let engine = gotmpl::Template::new("").missing_key(MissingKey::Error).max_range_iters(rounds);
        let engine = lookups.into_iter().fold(functions::add(engine, &budget), |engine, (name, lookup)| {
            budget.lookup(engine, name, lookup)
        });
        let engine = engine.parse(text).map_err(|error| refused(&error.to_string()))?;
        Ok(Self { engine, budget })
    }

    /// # Errors
    /// It names what is not there, does with a value what that does not allow, or makes too much of it.
    pub fn fill(&self, values: &impl Serialize) -> Result<String, TemplateError> {
        let values = gotmpl::to_value(values).map_err(|error| TemplateError::Failed(error.to_string()))?;
        self.fill_with(&values)
    }

    pub(crate) fn fill_with(&self, values: &Value) -> Result<String, TemplateError> {
        self.budget.renew();
        let mut filled = Filled(String::new());
        match self.engine.execute_fmt(&mut filled, values) {
            Ok(()) => Ok(filled.0),
            Err(gotmpl::TemplateError::MissingKey { key }) => {
                let known = match values {
                    Value::Map(fields) => fields.keys().map(ToString::to_string).collect(),
                    _ => Vec::new(),
                };
                Err(TemplateError::Unknown { field: key.chars().take(MAX_SHOWN).collect(), known })
            }
            // The only one that is written to is `Filled`.
            Err(gotmpl::TemplateError::Write) => Err(TemplateError::Failed(format!(
                "the output exceeds the limit of {MAX_FILLED_BYTES} bytes"
            ))),
            Err(error) => Err(TemplateError::Failed(error.to_string())),
        }
    }
}

/// What a template gave so far.
struct Filled(String);

impl fmt::Write for Filled {
    fn write_str(&mut self, piece: &str) -> fmt::Result {
        if self.0.len() + piece.len() > MAX_FILLED_BYTES {
            return Err(fmt::Error);
        }
        self.0.push_str(piece);
        Ok(())
    }
}

/// What a task's templates may name, with Docker's names.
#[derive(Debug, Clone, Copy)]
pub struct TaskFacts<'a> {
    pub service: ServiceId,
    pub service_name: &'a str,
    pub service_labels: &'a BTreeMap<String, String>,
    pub task: TaskId,
    pub slot: u32,
    pub node: NodeId,
    pub hostname: &'a str,
    pub os: &'a str,
    pub arch: &'a str,
}

const FIELDS: [&str; 10] = [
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

impl<'a> TaskFacts<'a> {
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
        }
    }

    /// Of a task that this service could have: with it a mistake shows before there is one.
    pub fn example(spec: &'a ServiceSpec) -> Self {
        Self {
            service: ServiceId::from_u128(1),
            service_name: &spec.name,
            service_labels: &spec.labels,
            task: TaskId::from_u128(1),
            slot: 1,
            node: NodeId::from_u128(1),
            hostname: "node-1",
            os: "linux",
            arch: "amd64",
        }
    }

    fn values(&self) -> Value {
        let Self { service, service_name, service_labels, task, slot, node, hostname, os, arch } = self;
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

    /// The text as it is for this task.
    ///
    /// # Errors
    /// As [`Template::parse`] and [`Template::fill`].
    pub fn fill(&self, text: &str) -> Result<String, TemplateError> {
        self.fill_with(text, [])
    }

    /// A name for this task, as a leader can afford it for thousands. `None`: that takes more than putting in fields.
    pub fn fill_fields(&self, text: &str) -> Option<String> {
        let is_field = |action: &str| action.trim_start_matches(['-', ' ']).starts_with('.');
        let is_cheap = text.len() <= MAX_NAME_BYTES
            && !text.contains(['|', '('])
            && text.split("{{").skip(1).all(is_field);
        is_cheap.then(|| self.fill(text).ok())?.filter(|name| name.len() <= MAX_NAME_BYTES)
    }

    /// With functions beside Docker's: see [`Template::parse_with`].
    ///
    /// # Errors
    /// As [`Self::fill`].
    pub fn fill_with(
        &self,
        text: &str,
        lookups: impl IntoIterator<Item = (&'static str, Lookup)>,
    ) -> Result<String, TemplateError> {
        if !text.contains("{{") {
            return Ok(text.to_owned());
        }
        Template::parse_with(text, lookups)?.fill_with(&self.values()).map_err(explain)
    }

    /// Whether a secret or config is a template.
    ///
    /// # Errors
    /// As [`Template::parse`].
    pub fn check_file(text: &str) -> Result<(), TemplateError> {
        let lookups = ["secret", "config", "env"].map(|name| (name, Arc::new(|_: &str| None) as Lookup));
        Template::parse_with(text, lookups).map(drop)
    }

    /// What a task finds in its secrets and configs, in their order. Those that are templates, as the flags say, may name its
    /// variables and its other files: `{{env "MODE"}}`, `{{secret "password"}}`.
    ///
    /// # Errors
    /// As [`Self::fill`], or it is no text.
    pub fn fill_files(
        &self,
        container: &ContainerSpec,
        files: Vec<(Content, bool)>,
    ) -> Result<Vec<Content>, TemplateError> {
        if !files.iter().any(|(_, is_template)| *is_template) {
            return Ok(files.into_iter().map(|(content, _)| content).collect());
        }
        let by_name = |kind: FileKind| -> Lookup {
            let own = container.files.iter().zip(&files).filter(|(usage, _)| usage.file.kind == kind);
            let named = own.flat_map(|(usage, (content, _))| usage.names().map(move |name| (name, content)));
            let named: BTreeMap<String, Content> =
                named.map(|(name, content)| (name.to_owned(), content.clone())).collect();
            Arc::new(move |name| String::from_utf8(named.get(name)?.0.to_vec()).ok())
        };
        let env = container.env.iter().filter_map(|variable| variable.split_once('='));
        let env = env.map(|(name, value)| Ok((name.to_owned(), self.fill(value)?)));
        let env: BTreeMap<String, String> = env.collect::<Result<_, _>>()?;
        let env: Lookup = Arc::new(move |name| Some(env.get(name).cloned().unwrap_or_default()));
        let lookups =
            [("secret", by_name(FileKind::Secret)), ("config", by_name(FileKind::Config)), ("env", env)];
        let fill = |content: &Content| {
            let text = std::str::from_utf8(&content.0);
            let text =
                text.map_err(|_| TemplateError::Failed("the content is not valid UTF-8".to_owned()))?;
            Ok(Content(self.fill_with(text, lookups.clone())?.into()))
        };
        let filled = container.files.iter().zip(&files).map(|(usage, (content, is_template))| {
            let named = |source| TemplateError::File {
                kind: usage.file.kind,
                name: usage.file.name.clone(),
                source: Box::new(source),
            };
            if *is_template { fill(content).map_err(named) } else { Ok(content.clone()) }
        });
        filled.collect()
    }

    /// A path of the node. What is filled in leads nowhere out of the directory in front of it.
    ///
    /// # Errors
    /// As [`Self::fill`], or it would.
    pub fn fill_path(&self, text: &str) -> Result<String, TemplateError> {
        let filled = self.fill(text)?;
        let path = Path::new(&filled);
        if text.contains("{{") && !(is_plain(path) && path.starts_with(fixed_part(text))) {
            let shown: String = filled.chars().take(MAX_SHOWN).collect();
            return Err(TemplateError::Failed(format!(
                "the template's expanded path {shown:?} must stay inside {:?}",
                fixed_part(text)
            )));
        }
        Ok(filled)
    }
}

/// With all that there is, where something else was named.
fn explain(error: TemplateError) -> TemplateError {
    match error {
        TemplateError::Unknown { field, .. } => {
            let known = FIELDS.iter().map(|field| format!(".{field}")).collect();
            TemplateError::Unknown { field, known }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests;
