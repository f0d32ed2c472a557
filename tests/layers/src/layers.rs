//! Parses a crate's `layers.txt` and compares it with the crate's imports.
//!
//! Each line is `layer name: module module ...`, and the lowest layer comes first. `#` starts a comment.
//! A module may import from its own layer and from the layers before it.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};

use crate::imports::Imports;

/// The layer of each top-level module.
pub(crate) struct Layers<'a>(BTreeMap<&'a str, Layer<'a>>);

struct Layer<'a> {
    height: usize,
    name: &'a str,
}

impl<'a> Layers<'a> {
    pub fn parse(text: &'a str) -> Result<Self> {
        let mut layers = BTreeMap::new();
        let lines = text.lines().map(|line| line.split_once('#').map_or(line, |(content, _)| content).trim());
        for (height, line) in lines.filter(|line| !line.is_empty()).enumerate() {
            let (name, modules) = line
                .split_once(':')
                .with_context(|| format!("expected \"layer: modules\", found {line:?}"))?;
            for module in modules.split_whitespace() {
                ensure!(layers.insert(module, Layer { height, name }).is_none(), "{module} is listed twice");
            }
        }
        Ok(Self(layers))
    }

    pub fn violations(&self, imports: &Imports) -> Vec<String> {
        let unlisted = imports.modules.iter().filter(|module| !self.0.contains_key(module.as_str()));
        let unknown = self.0.keys().filter(|&&module| !imports.modules.contains(module));
        let upward = imports.edges.iter().filter_map(|edge| {
            let (from, to) = (self.0.get(edge.from.as_str())?, self.0.get(edge.to.as_str())?);
            (from.height < to.height)
                .then(|| format!("{edge}: upward import from layer \"{}\" to \"{}\"", from.name, to.name))
        });
        unlisted
            .map(|module| format!("layers.txt: module {module} is not listed; add it to a layer"))
            .chain(unknown.map(|module| format!("layers.txt: module {module} not found")))
            .chain(upward)
            .collect()
    }
}
