//! From the request to the steps: which stages the target needs, and what is done in each.

use std::collections::BTreeMap;

use crate::budget::Budget;
use crate::builder::Builder;
use crate::expand::{Expander, Variables};
use crate::parse::parse;
use crate::stage_state::State;
use crate::stages::{self, Stage};
use crate::{Answer, Error, Plan, Request, Source, global_arguments};

/// What all stages have in common.
#[derive(Clone, Copy)]
pub(crate) struct Build<'a> {
    pub request: &'a Request,
    pub stages: &'a [Stage],
    /// For `FROM`, and for stages that declare the same name.
    pub arguments: &'a Variables,
    pub escape: char,
    pub budget: &'a Budget,
}

impl<'a> Build<'a> {
    pub fn expander(&self, variables: &'a Variables) -> Expander<'a> {
        Expander { variables, escape: self.escape, quotes: true, budget: self.budget }
    }
}

/// What is to be done for `request`. `images`: the configurations (JSON) that were asked for so far, by the names that
/// [`Answer::Needs`] had; none at first. It may ask again: what an image has for those that build on it may name others.
pub fn plan(request: &Request, images: &BTreeMap<String, String>) -> Result<Answer, Error> {
    let dockerfile = parse(&request.dockerfile)?;
    let (global, stages) = stages::read(&dockerfile)?;
    let target = stages::target(&stages, request.target.as_deref())?;
    let (escape, budget) = (dockerfile.escape, &Budget::default());
    let name = request.target.as_deref().or(stages[target].name.as_deref()).unwrap_or("default");
    let mut arguments = global_arguments::global(request, name, &global, escape, budget)?;
    let epoch = global_arguments::epoch(request, &mut arguments)?;
    let build = Build { request, stages: &stages, arguments: &arguments, escape, budget };

    let (needed, missing) = build.needed(target, images)?;
    if !missing.is_empty() {
        return Ok(Answer::Needs(missing));
    }
    let mut builder = Builder::new(build);
    for (place, stage) in needed {
        builder.stage(place, stage)?;
    }
    let (steps, State { files: result, mut document, .. }) = builder.finish(target);
    document.config.labels.extend(request.labels.clone());
    if result == Source::Scratch {
        // As Docker does where there is no layer that it could be about.
        document.history.clear();
    }
    let config =
        serde_json::to_string(&document).map_err(|error| Error { line: 0, reason: error.to_string() })?;
    Ok(Answer::Ready(Plan { steps, result, config, epoch }))
}
