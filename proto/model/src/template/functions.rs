//! Template functions: Go's built-in functions and Docker's additions.
//!
//! A few assignments can double a string until memory runs out. Every function that produces text therefore first
//! charges its maximum output to a budget, which limits the total of one expansion.

use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gotmpl::{Result, Template, TemplateError, Value};

use super::TemplateLookup;

/// The limit for all text that functions produce in one expansion.
const MAX_GENERATED_BYTES: usize = 32 << 20;
/// The maximum number of characters that `pad` adds on one side.
const MAX_PADDING: usize = 1_000;
/// The maximum length of one byte after escaping, e.g. `\u003C`.
const MAX_ESCAPE_BYTES: usize = 6;
/// The memory overhead of each item that `split` returns.
const SPLIT_ITEM_BYTES: usize = 64;
/// The widest field that `printf` produces, regardless of the requested width.
const MAX_FIELD_WIDTH: usize = 65_535;

/// The bytes that a template's functions may still generate, out of [`MAX_GENERATED_BYTES`].
#[derive(Clone, Default)]
pub(super) struct OutputBudget(Arc<AtomicUsize>);

/// A function's name, the upper bound of its output size, and its implementation.
type TextFunction = (&'static str, fn(&[Value]) -> usize, fn(&[Value]) -> Result<Value>);

const TEXT_FUNCTIONS: [TextFunction; 15] = [
    ("print", max_escaped_len, |args| call_builtin("print", args)),
    ("println", max_escaped_len, |args| call_builtin("println", args)),
    ("printf", max_printf_len, |args| call_builtin("printf", &with_zero_padding(args))),
    ("html", max_escaped_len, |args| call_builtin("html", args)),
    ("js", max_escaped_len, |args| call_builtin("js", args)),
    ("urlquery", max_escaped_len, |args| call_builtin("urlquery", args)),
    ("slice", max_escaped_len, slice),
    ("json", max_escaped_len, |args| {
        let [value] = args else { return Err(usage_error("json VALUE")) };
        Ok(format_json(value).into())
    }),
    ("lower", max_escaped_len, |args| map_text(args, "lower TEXT", str::to_lowercase)),
    ("upper", max_escaped_len, |args| map_text(args, "upper TEXT", str::to_uppercase)),
    ("title", max_escaped_len, |args| map_text(args, "title TEXT", title_case)),
    ("truncate", max_escaped_len, truncate),
    ("pad", |args| max_escaped_len(args) + 2 * MAX_PADDING, pad),
    (
        "split",
        |args| text_len(args) * SPLIT_ITEM_BYTES,
        |args| match args {
            [Value::String(text), Value::String(separator)] => {
                Ok(text.split(&**separator).map(Value::from).collect::<Vec<_>>().into())
            }
            _ => Err(usage_error("split TEXT SEPARATOR")),
        },
    ),
    ("join", max_joined_len, |args| match args {
        [Value::List(list), Value::String(separator)] => {
            Ok(list.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator).into())
        }
        // This is Docker Swarm's form. The Docker CLI has the form above.
        [Value::String(separator), items @ ..] if items.iter().all(|it| matches!(it, Value::String(_))) => {
            Ok(items.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator).into())
        }
        _ => Err(usage_error("join LIST SEPARATOR, or join SEPARATOR TEXT...")),
    }),
];

pub(super) fn register_functions(template: Template, budget: &OutputBudget) -> Template {
    TEXT_FUNCTIONS.into_iter().fold(template, |template, (name, max_len, call)| {
        let budget = budget.clone();
        template.func(name, move |args| {
            budget.spend(max_len(args))?;
            call(args)
        })
    })
}

impl OutputBudget {
    pub fn reset(&self) {
        self.0.store(MAX_GENERATED_BYTES, Ordering::Relaxed);
    }

    fn spend(&self, bytes: usize) -> Result<()> {
        let left = self.0.load(Ordering::Relaxed).checked_sub(bytes);
        let left =
            left.ok_or_else(|| TemplateError::Exec("the template output exceeds the size limit".to_owned()))?;
        self.0.store(left, Ordering::Relaxed);
        Ok(())
    }

    pub fn register_lookup(
        &self,
        template: Template,
        name: &'static str,
        lookup: TemplateLookup,
    ) -> Template {
        let budget = self.clone();
        template.func(name, move |args| {
            let [Value::String(key)] = args else { return Err(usage_error(&format!("{name} NAME"))) };
            let found =
                lookup(key).ok_or_else(|| TemplateError::Exec(format!("{name} {key:?} not found")))?;
            budget.spend(found.len())?;
            Ok(found.into())
        })
    }
}

/// Returns the length of the arguments as text, in bytes.
fn text_len(args: &[Value]) -> usize {
    struct ByteCounter(usize);
    impl fmt::Write for ByteCounter {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0 += text.len();
            Ok(())
        }
    }
    let mut count = ByteCounter(0);
    for value in args {
        // Counting never fails.
        let _ = write!(count, "{value} ");
    }
    count.0
}

fn max_escaped_len(args: &[Value]) -> usize {
    text_len(args).saturating_mul(MAX_ESCAPE_BYTES)
}

/// Bounds the output of `printf`, assuming that each verb may use any argument and any width.
fn max_printf_len(args: &[Value]) -> usize {
    let Some(Value::String(format)) = args.first() else { return 0 };
    let numbers = format.split(|c: char| !c.is_ascii_digit()).filter(|number| !number.is_empty());
    let widest = numbers.map(|number| number.parse().unwrap_or(MAX_FIELD_WIDTH)).max().unwrap_or(0);
    let field = if format.contains('*') { MAX_FIELD_WIDTH } else { widest.min(MAX_FIELD_WIDTH) };
    (format.matches('%').count() + 1).saturating_mul(max_escaped_len(args) + field)
}

fn max_joined_len(args: &[Value]) -> usize {
    let (items, separator) = match args {
        [Value::List(list), separator @ ..] => (list.len(), separator),
        _ => (args.len(), &args[..args.len().min(1)]),
    };
    text_len(args).saturating_add(items.saturating_mul(text_len(separator)))
}

/// Pads the string arguments of verbs such as `%03s` with zeros, as Go does. The engine would pad them with spaces.
fn with_zero_padding(args: &[Value]) -> Vec<Value> {
    let mut padded = args.to_vec();
    let Some(Value::String(format)) = args.first() else { return padded };
    let (format, mut position) = (format.replace("%%", ""), 0);
    for directive in format.split('%').skip(1) {
        let (options, verb) = directive.split_at(directive.find(char::is_alphabetic).unwrap_or(0));
        // With these options, verbs and arguments no longer correspond one to one.
        if options.contains(['*', '[']) {
            break;
        }
        position += 1;
        let width = options.strip_prefix('0').and_then(|width| width.parse::<u16>().ok());
        if let (Some(width), Some(Value::String(text))) = (width, args.get(position))
            && verb.starts_with(['s', 'v'])
        {
            padded[position] = format!("{text:0>width$}", width = usize::from(width)).into();
        }
    }
    padded
}

/// Go's `index` for a task's values, in which every map holds strings: a missing key gives the empty string.
pub(super) fn index_or_empty(args: &[Value]) -> Result<Value> {
    let (value, keys) = args.split_first().ok_or_else(|| usage_error("index VALUE KEY..."))?;
    let found = keys.iter().try_fold(value.clone(), |value, key| value.index(key))?;
    Ok(if matches!(found, Value::Nil) { "".into() } else { found })
}

/// Calls a built-in function of the engine, which is reachable only from inside a template.
fn call_builtin(name: &str, args: &[Value]) -> Result<Value> {
    let arguments: String = (0..args.len()).map(|number| format!(" (index . {number})")).collect();
    let call = Template::new("").parse(&format!("{{{{{name}{arguments}}}}}"))?;
    Ok(call.execute_to_string(&args.to_vec().into())?.into())
}

fn usage_error(usage: &str) -> TemplateError {
    TemplateError::Exec(format!("invalid function arguments; usage: {usage}"))
}

fn map_text(args: &[Value], usage: &str, to: impl Fn(&str) -> String) -> Result<Value> {
    let [text] = args else { return Err(usage_error(usage)) };
    Ok(to(&text.to_string()).into())
}

fn slice(args: &[Value]) -> Result<Value> {
    match args {
        [value] => value.slice(None, None),
        [value, from] => value.slice(from.as_int(), None),
        [value, from, to] => value.slice(from.as_int(), to.as_int()),
        _ => Err(usage_error("slice TEXT_OR_LIST FROM TO")),
    }
}

fn truncate(args: &[Value]) -> Result<Value> {
    match (args, args.last().and_then(Value::as_int)) {
        ([text, _], Some(length)) => {
            let length = usize::try_from(length).unwrap_or(0);
            Ok(text.to_string().chars().take(length).collect::<String>().into())
        }
        _ => Err(usage_error("truncate TEXT LENGTH")),
    }
}

fn pad(args: &[Value]) -> Result<Value> {
    let [text, before, after] = args else { return Err(usage_error("pad TEXT BEFORE AFTER")) };
    let spaces = |count: &Value| {
        let count = count.as_int().and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
        " ".repeat(count.min(MAX_PADDING))
    };
    Ok(format!("{}{text}{}", spaces(before), spaces(after)).into())
}

fn title_case(text: &str) -> String {
    let mut after_space = true;
    let letters = text.chars().flat_map(|c| {
        let upper = std::mem::replace(&mut after_space, c.is_whitespace());
        if upper { c.to_uppercase().collect::<Vec<_>>() } else { vec![c] }
    });
    letters.collect()
}

/// Formats JSON like Go, but without Go's HTML escapes.
fn format_json(value: &Value) -> String {
    match value {
        Value::Nil | Value::Function(_) => "null".to_owned(),
        Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Float(_) => value.to_string(),
        Value::String(text) => quoted(text),
        Value::List(values) => format!("[{}]", values.iter().map(format_json).collect::<Vec<_>>().join(",")),
        Value::Map(fields) => {
            let field =
                |(name, value): (&Arc<str>, &Value)| format!("{}:{}", quoted(name), format_json(value));
            format!("{{{}}}", fields.iter().map(field).collect::<Vec<_>>().join(","))
        }
    }
}

fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted.push_str("\\n"),
            '\t' => quoted.push_str("\\t"),
            '\0'..='\x1f' => quoted.push_str(&format!("\\u{:04x}", u32::from(c))),
            _ => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}
