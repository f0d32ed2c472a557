//! Parses a file into YAML documents. Aliases and merge keys are expanded; `!reset` and `!override` remain as markers.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use granit_parser::{ErrorKind, Event, Marker, Parser, ScalarStyle, StrInput, Tag};

use crate::budget::{MAX_DEPTH, MAX_FILE_BYTES, ParseBudget};
use crate::error::Error;
use crate::scalar::resolve;
use crate::text_file::INVALID_UTF8_MARKER;
use crate::yaml_node::{Map, MergeMode, Node, SourcePosition, Value};

/// Towards the project's size limit, a string counts as one extra YAML node per this many bytes.
const BYTES_PER_NODE: usize = 64;

pub fn documents(text: &str, file: &Arc<str>, budget: &ParseBudget) -> Result<Vec<Node>, Error> {
    if text.len() > MAX_FILE_BYTES {
        return Err(Error::new(format!("{file} exceeds the size limit of {MAX_FILE_BYTES} bytes")));
    }
    let text = separate_comments(text, budget);
    let mut reader = Reader { events: parser(&text), text: &text, file, budget, anchors: BTreeMap::new() };
    let mut documents = Vec::new();
    loop {
        match reader.next()? {
            (Event::DocumentStart { .. }, _) => {
                reader.anchors.clear();
                let (event, place) = reader.next()?;
                documents.push(reader.read_node(event, place, 0)?);
            }
            (Event::StreamEnd { .. }, _) => return Ok(documents),
            _ => {}
        }
    }
}

fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let options = granit_parser::options! {
        emit_comments: false,
        block_scalar_eof_without_line_feed: true,
        flow_nesting_limit: MAX_DEPTH,
        block_nesting_limit: MAX_DEPTH,
    };
    Parser::new_from_str_with_options(text, options)
}

/// Inserts the space that YAML requires before a comment and Compose does not, e.g. in `"root"# why`.
///
/// Only the parser can distinguish this from a `#` in a scalar, so each such comment costs a parsing pass. When the
/// budget is used up, the remaining comments are left for the caller to report as syntax errors.
fn separate_comments<'t>(text: &'t str, budget: &ParseBudget) -> Cow<'t, str> {
    let mut text = Cow::Borrowed(text);
    while let Some(offset) = unseparated_comment(&text)
        && budget.charge_text(text.len()).is_ok()
    {
        text.to_mut().insert(offset, ' ');
    }
    text
}

/// The byte offset of the first comment that lacks a space before it.
fn unseparated_comment(text: &str) -> Option<usize> {
    let is_candidate = |pair: &[u8]| pair[1] == b'#' && pair[0] != b'#' && !pair[0].is_ascii_whitespace();
    if !text.as_bytes().windows(2).any(is_candidate) {
        return None;
    }
    let error = parser(text).find_map(Result::err)?;
    let (offset, character) = text.char_indices().nth(error.marker().index())?;
    (matches!(error.kind(), ErrorKind::CommentNotSeparated) && character == '#').then_some(offset)
}

/// Reports a no-break space in the error's line or the line before. Text pasted from web pages often hides one.
fn no_break_space_hint(text: &str, error_line: usize) -> Option<String> {
    let mut lines = text.lines().zip(1_usize..).take(error_line).skip(error_line.saturating_sub(2));
    let (_, line) = lines.find(|(line, _)| line.contains('\u{a0}'))?;
    Some(format!("; line {line} contains a no-break space (U+00A0), which is not a space in YAML"))
}

struct Reader<'a> {
    events: Parser<'a, StrInput<'a>>,
    text: &'a str,
    file: &'a Arc<str>,
    budget: &'a ParseBudget,
    /// The anchors whose values are completely parsed, so that no anchor can contain an alias of itself.
    anchors: BTreeMap<usize, AnchoredNode>,
}

struct AnchoredNode {
    node: Node,
    budget_cost: usize,
    height: usize,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, SourcePosition), Error> {
        match self.events.next() {
            Some(Ok((Event::Scalar { value: text, .. }, span))) if text.contains(INVALID_UTF8_MARKER) => {
                Err(Error::invalid_utf8().at(&self.position(&span.start)))
            }
            Some(Ok((event, span))) => Ok((event, self.position(&span.start))),
            Some(Err(error)) => {
                let place = self.position(error.marker());
                let hint = no_break_space_hint(self.text, error.marker().line()).unwrap_or_default();
                Err(Error::new(format!("invalid YAML: {}{hint}", error.kind())).at(&place))
            }
            None => Ok((Event::stream_end(), SourcePosition { file: self.file.clone(), line: 0, column: 0 })),
        }
    }

    fn position(&self, marker: &Marker) -> SourcePosition {
        let number = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let file = self.file.clone();
        SourcePosition { file, line: number(marker.line()), column: number(marker.col() + 1) }
    }

    fn read_node(&mut self, event: Event<'a>, place: SourcePosition, depth: usize) -> Result<Node, Error> {
        if depth > MAX_DEPTH {
            return Err(nesting_error(&place));
        }
        let (value, anchor, tag) = match event {
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                (scalar(&value, style, tag.as_deref()), anchor_id, tag)
            }
            Event::SequenceStart { anchor_id, tag, .. } => {
                (Value::List(self.read_list(depth + 1)?), anchor_id, tag)
            }
            Event::MappingStart { anchor_id, tag, .. } => {
                (Value::Map(self.read_map(depth + 1)?), anchor_id, tag)
            }
            Event::Alias { anchor_id, .. } => return self.resolve_alias(anchor_id, &place, depth),
            _ => return Err(Error::new("invalid YAML: expected a value").at(&place)),
        };
        let mut node = Node::new(value, &place);
        self.budget.charge_yaml_nodes(shallow_cost(&node)).map_err(|error| error.at(&place))?;
        node.merge_mode = match tag.as_deref().map(Tag::parts) {
            Some(("!", "reset")) => MergeMode::Reset,
            Some(("!", "override")) => MergeMode::Override,
            _ => MergeMode::Merge,
        };
        if anchor != 0 {
            let (budget_cost, height) = cost_and_height(&node);
            self.anchors.insert(anchor, AnchoredNode { node: node.clone(), budget_cost, height });
        }
        Ok(node)
    }

    fn resolve_alias(&self, anchor: usize, place: &SourcePosition, depth: usize) -> Result<Node, Error> {
        let Some(anchored) = self.anchors.get(&anchor) else {
            return Err(Error::new("a YAML alias cannot be used inside its own anchor").at(place));
        };
        if depth + anchored.height > MAX_DEPTH {
            return Err(nesting_error(place));
        }
        self.budget.charge_yaml_nodes(anchored.budget_cost).map_err(|error| error.at(place))?;
        Ok(anchored.node.clone())
    }

    fn read_list(&mut self, depth: usize) -> Result<Vec<Node>, Error> {
        let mut list = Vec::new();
        loop {
            let (event, place) = self.next()?;
            if matches!(event, Event::SequenceEnd { .. }) {
                return Ok(list);
            }
            let node = self.read_node(event, place, depth)?;
            if node.merge_mode != MergeMode::Reset {
                list.push(node);
            }
        }
    }

    fn read_map(&mut self, depth: usize) -> Result<Map, Error> {
        let (mut map, mut merged) = (Map::new(), None);
        loop {
            let (event, place) = self.next()?;
            if matches!(event, Event::MappingEnd { .. }) {
                break;
            }
            let merges = matches!(&event, Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } if value == "<<");
            let key = self.read_node(event, place, depth)?;
            let (event, place) = self.next()?;
            let mut value = self.read_node(event, place, depth)?;
            value.position = key.position.clone();
            let Value::Text(name) = key.value else {
                let advice = format!("quote the key: \"{}\"", key.scalar_text().unwrap_or_default());
                return Err(key.error("a mapping key must be a string").advice(advice));
            };
            let earlier = if merges { merged.replace(value) } else { map.insert(name.clone(), value) };
            if let Some(earlier) = earlier {
                let reason =
                    format!("duplicate key {name:?}, first defined on line {}", earlier.position.line);
                return Err(Error::new(reason).at(&key.position).advice("remove the duplicate"));
            }
        }
        if let Some(merged) = merged {
            apply_merge_key(&mut map, merged)?;
        }
        Ok(map)
    }
}

/// Applies the merge key `<<`: adds the keys that `map` lacks. If several mappings have a key, the first mapping wins.
fn apply_merge_key(map: &mut Map, merged: Node) -> Result<(), Error> {
    let place = merged.position;
    let sources = match merged.value {
        Value::List(list) => list.into_iter().map(|node| node.value).collect(),
        other => vec![other],
    };
    for source in sources {
        let Value::Map(source) = source else {
            return Err(Error::new("the merge key << requires a mapping or a list of mappings").at(&place));
        };
        for (key, value) in source {
            match map.entry(key) {
                Entry::Vacant(entry) => drop(entry.insert(value)),
                // `!reset` discards the values from earlier files, but not the value that `<<` merges in.
                Entry::Occupied(mut entry) if entry.get().merge_mode == MergeMode::Reset => {
                    entry.insert(Node { merge_mode: MergeMode::Override, ..value });
                }
                Entry::Occupied(_) => {}
            }
        }
    }
    Ok(())
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Value {
    match tag.map(Tag::core_suffix) {
        None if matches!(style, ScalarStyle::Plain { .. }) => resolve(text),
        Some(Some(kind)) if kind != "str" => resolve(text),
        _ => Value::Text(text.to_owned()),
    }
}

fn shallow_cost(node: &Node) -> usize {
    1 + node.text().map_or(0, |text| text.len() / BYTES_PER_NODE)
}

/// Returns how much `node` counts towards the project's size limit, and its nesting depth.
fn cost_and_height(node: &Node) -> (usize, usize) {
    let children: Box<dyn Iterator<Item = &Node>> = match &node.value {
        Value::List(list) => Box::new(list.iter()),
        Value::Map(map) => Box::new(map.values()),
        _ => return (shallow_cost(node), 0),
    };
    children
        .map(cost_and_height)
        .fold((1, 0), |(size, height), (more, below)| (size + more, height.max(below + 1)))
}

fn nesting_error(place: &SourcePosition) -> Error {
    Error::new(format!("mappings and lists are nested more than {MAX_DEPTH} levels deep")).at(place)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the first document, rendered on one line, or the error with `expected`.
    fn check(text: &str, expected: &str) {
        let read = documents(text, &Arc::from("f"), &ParseBudget::default());
        let found = match read {
            Ok(documents) => documents.first().map_or_else(String::new, render_inline),
            Err(error) => error.to_string(),
        };
        assert_eq!(found, expected, "{text}");
    }

    fn render_inline(node: &Node) -> String {
        let shown = match &node.value {
            Value::List(list) => {
                format!("[{}]", list.iter().map(render_inline).collect::<Vec<_>>().join(", "))
            }
            Value::Map(map) => {
                let entries: Vec<_> =
                    map.iter().map(|(key, node)| format!("{key}: {}", render_inline(node))).collect();
                format!("{{{}}}", entries.join(", "))
            }
            _ => node.scalar_text().unwrap_or("null".to_owned()),
        };
        match node.merge_mode {
            MergeMode::Merge => shown,
            MergeMode::Override => format!("={shown}"),
            MergeMode::Reset => "-".to_owned(),
        }
    }

    #[test]
    fn aliases_and_merge_keys_are_expanded() {
        check("a: &a {b: 1}\nc: *a", "{a: {b: 1}, c: {b: 1}}");
        check("a: &a {b: 1, c: 1}\nd: {<<: *a, b: 2}", "{a: {b: 1, c: 1}, d: {b: 2, c: 1}}");
        check("a: {<<: [{b: 1}, {b: 2, c: 3}]}", "{a: {b: 1, c: 3}}");
        check("a: {<<: 1}", "f:1:5: the merge key << requires a mapping or a list of mappings");
        check("a: &a\n  b: *a", "f:2:6: a YAML alias cannot be used inside its own anchor");
        check("a: {<<: {b: 1}, b: !reset 2}", "{a: {b: =1}}");
        check("a: !reset\nb: !override [1]\nc: [1, !reset 2]", "{a: -, b: =[1], c: [1]}");
    }

    #[test]
    fn invalid_keys_and_syntax_are_reported_with_their_position() {
        check("a: 1\nb:\n  1: 2", "f:3:3: a mapping key must be a string");
        check("a: 1\nb: 1\na: 2", "f:3:1: duplicate key \"a\", first defined on line 1");
        check("a: [", "f:1:4: invalid YAML: unclosed bracket '['");
    }

    #[test]
    fn a_comment_needs_no_space_after_a_quote_or_bracket() {
        check("a: \"é\"# why\nb: 'c'#why\nd: [e]# why\nf: {g: h}# why", "{a: é, b: c, d: [e], f: {g: h}}");
        check("a: [# why\n  b,# why\n  c]\nd: |-# why\n  e\n", "{a: [b, c], d: e}");
        check("a: b\"#c\nd: '\"#e'# why\nf: |-\n  \"g\"#h\n", "{a: b\"#c, d: \"#e, f: \"g\"#h}");
    }

    #[test]
    fn a_syntax_error_names_a_nearby_no_break_space() {
        let error =
            documents("a:\n  b:\u{a0}c\n  d: e\n", &Arc::from("f"), &ParseBudget::default()).unwrap_err();
        assert!(error.reason.contains("; line 2 contains a no-break space (U+00A0)"), "{error}");
        check("a: b\u{a0}c", "{a: b\u{a0}c}");
    }

    #[test]
    fn separating_comments_stops_when_the_budget_is_used_up() {
        let budget = ParseBudget::default();
        budget.charge_text(usize::MAX).unwrap_err();
        let error = documents("a: 'b'# why", &Arc::from("f"), &budget).unwrap_err();
        assert!(error.to_string().starts_with("f:1:7: invalid YAML: comments must be separated"), "{error}");
    }

    #[test]
    fn alias_bombs_are_rejected() {
        let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..12 {
            let below = vec![format!("*a{}", level - 1); 10].join(", ");
            bomb += &format!("a{level}: &a{level} [{below}]\n");
        }
        check(&bomb, "f:6:45: exceeds the limit of 1000000 values after YAML aliases are expanded");
        let deep: String = (1..200).map(|level| format!("a{level}: &a{level} [*a{}]\n", level - 1)).collect();
        check(
            &format!("a0: &a0 [x]\n{deep}"),
            "f:100:12: mappings and lists are nested more than 100 levels deep",
        );
    }
}
