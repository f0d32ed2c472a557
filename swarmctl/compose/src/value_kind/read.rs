//! Validates parsed YAML against the schema, expands short syntax and converts each value to its type.

use super::{Key, Kind, PairsKind, PathKind, find, is_extension};
use crate::Files;
use crate::budget::ParseBudget;
use crate::error::Error;
use crate::interpolate::Variables;
use crate::yaml_node::{Map, MergeMode, Node, Value};
use crate::{misplaced_options, paths, shell_words, units};

/// The directory, variables, file access and cost limits with which a Compose file is read.
#[derive(Clone)]
pub struct Scope<'a> {
    /// The absolute directory against which relative paths are resolved.
    pub directory: String,
    pub variables: Variables,
    pub files: &'a dyn Files,
    pub budget: &'a ParseBudget,
    pub skipped: SkippedSteps,
}

/// The steps of loading that `config` can leave out. A project that was loaded without them must only be printed.
#[derive(Debug, Clone, Copy, Default)]
pub struct SkippedSteps {
    /// A value with a variable keeps its text, whatever type its key has.
    pub interpolation: bool,
    pub normalization: bool,
    pub consistency: bool,
    pub path_resolution: bool,
    pub env_files: bool,
}

impl Scope<'_> {
    /// Returns the scope of a file in `directory`. Its paths stay relative only if their base is the same.
    pub fn in_directory(&self, directory: String) -> Self {
        let path_resolution = self.skipped.path_resolution && directory == self.directory;
        Self { directory, skipped: SkippedSteps { path_resolution, ..self.skipped }, ..self.clone() }
    }

    /// Returns the form that `path` has in the Compose model.
    pub fn model_path(&self, path: &str) -> String {
        if self.skipped.path_resolution { path.to_owned() } else { self.resolve_path(path) }
    }

    pub fn is_unexpanded(&self, text: &str) -> bool {
        self.skipped.interpolation && text.contains('$')
    }

    pub fn resolve_path(&self, path: &str) -> String {
        paths::absolute(&self.directory, self.variables.get("HOME").map(String::as_str), path)
    }
}

impl Kind {
    /// Validates and normalizes `node`. An error has the position, the cause and the fix.
    pub fn read(&self, node: Node, scope: &Scope<'_>) -> Result<Node, Error> {
        if node.merge_mode == MergeMode::Reset {
            return Ok(node);
        }
        let value = match self {
            Self::Any => return Ok(node),
            _ if node.text().is_some_and(|text| scope.is_unexpanded(text)) => return Ok(node),
            Self::Optional(_) if node.value == Value::Null => return Ok(node),
            Self::Optional(kind) | Self::Unmerged(kind) => return kind.read(node, scope),
            Self::ShortSyntax(expand, kind) => return kind.read(expand(node, scope)?, scope),
            Self::List(kind, duplicates) => {
                let Value::List(list) = node.value else { return Err(self.type_error(&node)) };
                let list: Result<Vec<_>, _> = list.into_iter().map(|node| kind.read(node, scope)).collect();
                Value::List(duplicates.deduplicate(kind, list?)?)
            }
            Self::Table(kind) => {
                let Value::Map(map) = node.value else { return Err(self.type_error(&node)) };
                Value::Map(read_table(kind, map, scope)?)
            }
            Self::Object(keys) | Self::DriverConfig(keys) => {
                let Value::Map(map) = node.value else { return Err(self.type_error(&node)) };
                let map = read_object(keys, map, scope)?;
                if let Some(missing) = keys.iter().find(|key| key.is_required && !map.contains_key(key.name))
                {
                    let reason = format!("is missing the required key `{}`", missing.name);
                    return Err(Error::new(reason).at(&node.position).advice(missing.missing_key_advice()));
                }
                Value::Map(map)
            }
            Self::PairsKind(pairs) => {
                Value::Map(pairs.read(&node, scope).ok_or_else(|| self.type_error(&node))??)
            }
            Self::Command => read_command(&node).ok_or_else(|| self.type_error(&node))??,
            Self::PathKind(path) => {
                let text = node.text().ok_or_else(|| self.type_error(&node))?;
                Value::Text(path.read(text, scope))
            }
            Self::ValidatedText(check) => {
                let text = node.text().ok_or_else(|| self.type_error(&node))?;
                check(text).map_err(|reason| node.error(reason))?;
                return Ok(node);
            }
            _ => self.convert_scalar(&node.value).ok_or_else(|| self.type_error(&node))?,
        };
        Ok(Node { value, position: node.position, merge_mode: node.merge_mode })
    }

    fn convert_scalar(&self, value: &Value) -> Option<Value> {
        let text = match value {
            Value::Text(text) => Some(text.as_str()),
            _ => None,
        };
        Some(match (self, value) {
            (Self::Text, Value::Text(_)) | (Self::Bool, Value::Bool(_)) => value.clone(),
            (Self::OneOf(words), Value::Text(word)) if words.contains(&word.as_str()) => value.clone(),
            (Self::Bool, Value::Text(word)) => Value::Bool(parse_bool(word)?),
            (Self::Int { min, max }, _) => {
                let number = match value {
                    Value::Text(text) => text.parse::<i64>().ok()?.into(),
                    Value::Float(number) if number.fract() == 0.0 => *number as i128,
                    Value::Int(number) => *number,
                    _ => return None,
                };
                Value::Int(number).filter_in_range(*min, *max)?
            }
            (Self::Decimal, Value::Int(_) | Value::Float(_) | Value::Text(_)) => {
                // Uses `f32`, as Compose does, and keeps the shortest decimal form of that value.
                let number: f32 = text.map_or_else(|| value.as_f32(), |text| text.parse().ok())?;
                Value::Float(number.to_string().parse().ok()?)
            }
            (Self::Size, Value::Int(_)) => value.clone(),
            (Self::Size, Value::Text(text)) => Value::Int(units::parse_size(text)?.into()),
            (Self::Duration, Value::Text(text)) => Value::Text(units::normalize_duration(text)?),
            (Self::FileMode, Value::Int(0..)) => value.clone(),
            (Self::FileMode, Value::Text(text)) => Value::Int(i64::from_str_radix(text, 8).ok()?.into()),
            (Self::TextOrInt, Value::Text(_)) => value.clone(),
            (Self::TextOrInt, Value::Int(number)) => Value::Text(number.to_string()),
            _ => return None,
        })
    }

    fn type_error(&self, node: &Node) -> Error {
        let (expected, example) = self.describe_expected();
        let example = match (self, &node.value) {
            (
                Self::Text | Self::ValidatedText(_) | Self::PathKind(_),
                Value::Int(_) | Value::Float(_) | Value::Bool(_),
            ) => {
                format!("quote the value: \"{}\"", node.scalar_text().unwrap_or_default())
            }
            _ => example,
        };
        node.error(format!("must be {expected}, but is {}", node.describe())).advice(example)
    }

    /// Returns a description of the expected value, and advice with an example.
    fn describe_expected(&self) -> (String, String) {
        let (expected, example) = match self {
            Self::OneOf(words) => {
                return (
                    format!("one of {}", words.join(", ")),
                    format!("use one of these values, e.g. {}", words[0]),
                );
            }
            Self::Int { min, max } if *min != i64::MIN && *max != i64::MAX => {
                return (
                    format!("a number from {min} to {max}"),
                    format!("use a number in that range, e.g. {min}"),
                );
            }
            Self::Optional(kind) | Self::Unmerged(kind) | Self::ShortSyntax(_, kind) => {
                return kind.describe_expected();
            }
            Self::Any | Self::Text | Self::ValidatedText(_) => ("a string", "use a string"),
            Self::PathKind(_) => ("a path", "use a path, e.g. ./data"),
            Self::TextOrInt => ("a string or a number", "use a string"),
            Self::Bool => ("true or false", "use true or false"),
            Self::Int { .. } => ("an integer", "use an integer, e.g. 2"),
            Self::Decimal => ("a number", "use a number, e.g. 0.5"),
            Self::Size => ("a size", "use a size, e.g. 512m"),
            Self::Duration => ("a duration", "use a duration, e.g. 1m30s"),
            Self::FileMode => ("a file mode", "use an octal mode, e.g. 0440"),
            Self::Command => {
                ("a command", "use a string or a list of arguments, e.g. [\"sh\", \"-c\", \"…\"]")
            }
            Self::PairsKind(PairsKind::Options)
            | Self::Table(_)
            | Self::Object(_)
            | Self::DriverConfig(_) => ("a mapping", "use KEY: VALUE entries, or remove the key"),
            Self::PairsKind(_) => ("a mapping or a list", "use KEY: VALUE entries, or remove the key"),
            Self::List(..) => ("a list", "start each entry on a new line with a dash, or remove the key"),
        };
        (expected.to_owned(), example.to_owned())
    }
}

impl Value {
    fn filter_in_range(self, min: i64, max: i64) -> Option<Self> {
        matches!(self, Self::Int(number) if (min.into()..=max.into()).contains(&number)).then_some(self)
    }

    fn as_f32(&self) -> Option<f32> {
        match self {
            Self::Int(number) => Some(*number as f32),
            Self::Float(number) => Some(*number as f32),
            _ => None,
        }
    }
}

/// Parses a boolean, including the YAML 1.1 spellings such as `yes` and `off`.
fn parse_bool(word: &str) -> Option<bool> {
    match word.to_ascii_lowercase().as_str() {
        "true" | "y" | "yes" | "on" => Some(true),
        "false" | "n" | "no" | "off" => Some(false),
        _ => None,
    }
}

fn read_table(kind: &Kind, map: Map, scope: &Scope<'_>) -> Result<Map, Error> {
    let mut read = Map::new();
    for (name, node) in map {
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if name.is_empty() || !(name.bytes().all(is_part) || scope.is_unexpanded(&name)) {
            let error = node.error(format!("has the invalid name {name:?}"));
            return Err(error.advice("use only letters, digits, dots, dashes and underscores"));
        }
        let node = kind.read(node, scope).map_err(|error| error.under_key(&name))?;
        read.insert(name, node);
    }
    Ok(read)
}

fn read_object(keys: &'static [Key], map: Map, scope: &Scope<'_>) -> Result<Map, Error> {
    let mut read = Map::new();
    for (name, node) in map {
        if !is_extension(&name) {
            let key = find(keys, &name).ok_or_else(|| unknown_key_error(keys, &name, &node))?;
            let node = key.kind.read(node, scope).map_err(|error| error.under_key(&name))?;
            read.insert(name, node);
        } else {
            read.insert(name, node);
        }
    }
    Ok(read)
}

fn unknown_key_error(keys: &'static [Key], name: &str, node: &Node) -> Error {
    let closest = keys.iter().map(|key| (strsim::damerau_levenshtein(key.name, name), key.name)).min();
    let advice = misplaced_options::advice(name, node).unwrap_or_else(|| match closest {
        Some((1..=2, closest)) => format!("did you mean {closest}?"),
        _ => format!("remove the key, or rename it to x-{name} if another tool reads it"),
    });
    node.error(format!("has the unknown key {name:?}")).advice(advice)
}

impl Key {
    fn missing_key_advice(&self) -> String {
        format!("add `{}: …`", self.name)
    }
}

impl PathKind {
    pub fn read(self, path: &str, scope: &Scope<'_>) -> String {
        const REMOTE_PREFIXES: [&str; 3] = ["service:", "github.com/", "git@"];
        match self {
            Self::Context
                if path.contains("://") || REMOTE_PREFIXES.iter().any(|prefix| path.starts_with(prefix)) =>
            {
                path.to_owned()
            }
            Self::Context if path.is_empty() => String::new(),
            Self::Any | Self::Context => scope.model_path(path),
            Self::Watched if scope.skipped.path_resolution => path.to_owned(),
            Self::Watched => scope.files.resolve_symlinks(&scope.resolve_path(path)),
        }
    }
}

impl PairsKind {
    /// Reads `KEY=VALUE` pairs. Returns `None` unless `node` is a mapping, or a list where lists are allowed.
    pub fn read(self, node: &Node, scope: &Scope<'_>) -> Option<Result<Map, Error>> {
        match &node.value {
            Value::Map(map) => Some(
                map.iter().map(|(key, node)| Ok((key.clone(), self.read_value(key, node, scope)?))).collect(),
            ),
            Value::List(list) if self != Self::Options => {
                Some(list.iter().map(|node| self.read_entry(node, scope)).collect())
            }
            _ => None,
        }
    }

    fn read_value(self, key: &str, node: &Node, scope: &Scope<'_>) -> Result<Node, Error> {
        let value = match (self, &node.value) {
            (Self::Environment, Value::Null) if scope.skipped.interpolation => Value::Null,
            (Self::Environment, Value::Null) => match scope.variables.get(key) {
                Some(value) => Value::Text(value.clone()),
                None => Value::Null,
            },
            (Self::Variables, Value::Null) => Value::Null,
            (Self::Labels | Self::Options, Value::Null) => Value::Text(String::new()),
            _ => match node.scalar_text() {
                Some(text) => Value::Text(text),
                None => {
                    let error = node.error(format!("must be a string, but is {}", node.describe()));
                    return Err(error
                        .advice("quote the value, or use a YAML block scalar (|)")
                        .under_key(key));
                }
            },
        };
        Ok(node.with_value(value))
    }

    fn read_entry(self, node: &Node, scope: &Scope<'_>) -> Result<(String, Node), Error> {
        let Some(entry) = node.text() else {
            return Err(node.error(format!("must be KEY=VALUE, but is {}", node.describe())));
        };
        let (key, value) = match entry.split_once('=') {
            Some((key, value)) => (key, Value::Text(value.to_owned())),
            None => (entry, Value::Null),
        };
        if key.ends_with(char::is_whitespace) {
            let error = node.error(format!("has whitespace after the name {:?}", key.trim_end()));
            return Err(error.advice(format!(
                "remove the whitespace: {}={}",
                key.trim_end(),
                entry[key.len()..].trim_start_matches('=')
            )));
        }
        Ok((key.to_owned(), self.read_value(key, &node.with_value(value), scope)?))
    }
}

/// Reads a command. Returns `None` unless `node` is null, a string or a list of strings.
fn read_command(node: &Node) -> Option<Result<Value, Error>> {
    match &node.value {
        Value::Null => Some(Ok(Value::Null)),
        Value::Text(line) => Some(match shell_words::split(line) {
            Some(words) => {
                Ok(Value::List(words.into_iter().map(|word| node.with_value(Value::Text(word))).collect()))
            }
            None => Err(node
                .error("is not a valid command: unclosed quote or bracket")
                .advice("use a list of arguments, e.g. [\"sh\", \"-c\", \"…\"]")),
        }),
        Value::List(list) if list.iter().all(|word| word.text().is_some()) => Some(Ok(node.value.clone())),
        _ => None,
    }
}
