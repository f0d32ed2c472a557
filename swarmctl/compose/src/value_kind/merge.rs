//! Merges the values of one key from two files, or from a service and the service that it extends.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::{DuplicatePolicy, Kind, find};
use crate::error::Error;
use crate::yaml_node::{Map, MergeMode, Node, Value};

impl Kind {
    /// Merges `overlay` into `base`. Fails if an untyped list or mapping meets a value of a different type.
    pub fn merge(&self, base: Node, overlay: Node) -> Result<Node, Error> {
        if let Self::Optional(kind) | Self::ShortSyntax(_, kind) = self {
            return kind.merge(base, overlay);
        }
        if overlay.merge_mode != MergeMode::Merge {
            return Ok(overlay);
        }
        let empty = |node: &Node| node.value == Value::Null;
        if empty(&base) || (empty(&overlay) && !matches!(self, Self::Command)) {
            return Ok(if empty(&base) { overlay } else { base });
        }
        if let (Self::DriverConfig(_), Some(one), Some(other)) =
            (self, base.get("driver"), overlay.get("driver"))
            && one != other
        {
            return Ok(overlay);
        }
        let value = match (self, base.value, overlay.value) {
            (Self::List(kind, duplicates), Value::List(base), Value::List(overlay)) => {
                Value::List(duplicates.merge(kind, base, overlay)?)
            }
            (Self::Any, Value::List(base), Value::List(overlay)) => Value::List([base, overlay].concat()),
            (Self::PairsKind(_), Value::Map(mut base), Value::Map(overlay)) => {
                base.extend(overlay);
                Value::Map(base)
            }
            (
                Self::Any | Self::Table(_) | Self::Object(_) | Self::DriverConfig(_),
                Value::Map(base),
                Value::Map(overlay),
            ) => Value::Map(self.merge_maps(base, overlay)?),
            (Self::Any, Value::List(_) | Value::Map(_), _) => {
                let error =
                    Error::new("cannot be merged with a value of a different type from an earlier file")
                        .at(&overlay.position);
                return Err(error.advice("tag the value with !override to replace the earlier value"));
            }
            (_, _, overlay) => overlay,
        };
        Ok(Node { value, position: overlay.position, merge_mode: base.merge_mode })
    }

    fn merge_maps(&self, mut base: Map, overlay: Map) -> Result<Map, Error> {
        for (name, node) in overlay {
            let kind = match self {
                Self::Table(kind) => kind,
                Self::Object(keys) | Self::DriverConfig(keys) => {
                    find(keys, &name).map_or(&Self::Any, |key| &key.kind)
                }
                _ => &Self::Any,
            };
            match base.entry(name) {
                Entry::Vacant(entry) => drop(entry.insert(node)),
                Entry::Occupied(entry) => {
                    let (name, earlier) = entry.remove_entry();
                    let merged = kind.merge(earlier, node).map_err(|error| error.under_key(&name))?;
                    base.insert(name, merged);
                }
            }
        }
        Ok(base)
    }
}

impl DuplicatePolicy {
    fn merge(self, kind: &Kind, base: Vec<Node>, overlay: Vec<Node>) -> Result<Vec<Node>, Error> {
        let Self::Merged(name) = self else { return self.deduplicate(kind, [base, overlay].concat()) };
        let mut base: BTreeMap<String, Node> = base.into_iter().map(|node| (name(&node), node)).collect();
        let merged = overlay.into_iter().map(|overlay| match base.remove(&name(&overlay)) {
            Some(base) => Kind::Any.merge(base, overlay),
            None => Ok(overlay),
        });
        merged.collect()
    }

    /// `kind` is the type of the entries.
    pub fn deduplicate(self, kind: &Kind, list: Vec<Node>) -> Result<Vec<Node>, Error> {
        let name: fn(&Node) -> String = match self {
            Self::Allowed => return Ok(list),
            Self::Rejected | Self::Sorted => |node: &Node| node.scalar_text().unwrap_or_default(),
            Self::Replaced(name) | Self::Merged(name) => name,
        };
        let mut indices = BTreeMap::new();
        let mut unique: Vec<Node> = Vec::new();
        for node in list {
            // Where a mapping is expected, a string is a short syntax whose variables were not expanded.
            let expects_mapping = matches!(kind, Kind::ShortSyntax(..) | Kind::Object(_));
            let key = node.text().filter(|_| expects_mapping).map_or_else(|| name(&node), str::to_owned);
            match indices.entry(key) {
                Entry::Vacant(entry) => {
                    entry.insert(unique.len());
                    unique.push(node);
                }
                Entry::Occupied(entry) if matches!(self, Self::Rejected) => {
                    let error = node.error(format!("has the duplicate entry {:?}", entry.key()));
                    return Err(error.advice("remove one of them"));
                }
                Entry::Occupied(entry) => unique[*entry.get()] = node,
            }
        }
        if matches!(self, Self::Sorted) {
            unique.sort_by_cached_key(name);
        }
        Ok(unique)
    }
}
