//! Lists a Dockerfile's instructions in the order in which Docker's classic builder reports them.

use crate::Error;
use crate::parse::parse;
use crate::stages::{split_stages, target_index};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutlineEntry {
    /// The 1-based line number, as in [`crate::Step::line`].
    pub line: u32,
    /// The index of the stage. Global `ARG` instructions count as part of the first stage.
    pub stage: usize,
    /// The keyword in upper case.
    pub keyword: String,
    pub text: String,
}

/// Returns the instructions up to the end of the target stage.
pub fn outline(dockerfile: &str, target: Option<&str>) -> Result<Vec<OutlineEntry>, Error> {
    let dockerfile = parse(dockerfile)?;
    let (_, stages) = split_stages(&dockerfile)?;
    let target = target_index(&stages, target)?;
    let entries = dockerfile.instructions.into_iter().map(|instruction| OutlineEntry {
        line: instruction.line,
        stage: stages.partition_point(|stage| stage.line <= instruction.line).saturating_sub(1),
        keyword: instruction.keyword,
        text: instruction.text,
    });
    Ok(entries.take_while(|entry| entry.stage <= target).collect())
}
