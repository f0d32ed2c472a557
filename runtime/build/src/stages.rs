//! The stages of a Dockerfile, and what the names in it mean.

use crate::instruction::Command;
use crate::parse::{Dockerfile, Instruction, parse};
use crate::plan::Build;
use crate::suggest::suggestion;
use crate::{Context, Error};

pub(crate) struct Stage {
    pub line: u32,
    pub name: Option<String>,
    /// With variables.
    pub base: String,
    pub platform: Option<String>,
    pub steps: Vec<Written>,
}

/// A command and where it stands.
#[derive(Clone)]
pub(crate) struct Written {
    pub line: u32,
    /// As people read it.
    pub text: String,
    pub command: Command,
}

/// The instructions before the first `FROM`, all of them `ARG`, and the stages.
pub(crate) fn read(dockerfile: &Dockerfile) -> Result<(Vec<Written>, Vec<Stage>), Error> {
    let (mut global, mut stages) = (Vec::new(), Vec::<Stage>::new());
    for instruction in &dockerfile.instructions {
        let written = Written::read(instruction, dockerfile.escape)?;
        match (written.command, stages.last_mut()) {
            (Command::From { base, name, platform }, _) => {
                stages.push(Stage { line: written.line, name, base, platform, steps: Vec::new() });
            }
            (command, Some(stage)) => stage.steps.push(Written { command, ..written }),
            (command @ Command::Arg(_), None) => global.push(Written { command, ..written }),
            (_, None) => {
                let reason =
                    format!("{} before the first FROM: only ARG is allowed there", instruction.keyword);
                return Err(Error { line: written.line, reason });
            }
        }
    }
    match stages.is_empty() {
        true => Err(Error {
            line: 0,
            reason: "dockerfile contains no stages to build: FROM is missing".to_owned(),
        }),
        false => Ok((global, stages)),
    }
}

impl Written {
    fn read(instruction: &Instruction, escape: char) -> Result<Self, Error> {
        let line = instruction.line;
        let command = Command::read(instruction, escape).map_err(|reason| Error { line, reason })?;
        let mut text = instruction.text.split_whitespace().collect::<Vec<_>>().join(" ");
        if let Some(first) = instruction.heredocs.first().and_then(|file| file.content.trim().lines().next())
        {
            text = format!("{text} ({first}…)");
        }
        Ok(Self { line, text, command })
    }

    /// What an image or a stage has for those that build on it, by `ONBUILD`; `line`: their `FROM`.
    pub fn trigger(text: &str, line: u32) -> Result<Self, Error> {
        let wrong = |reason: String| Error {
            line,
            reason: format!("invalid ONBUILD trigger {text:?} in the base image: {reason}"),
        };
        let dockerfile = parse(text).map_err(|error| wrong(error.reason))?;
        let [instruction] = &dockerfile.instructions[..] else {
            return Err(wrong("must be exactly one instruction".to_owned()));
        };
        let written = Self::read(instruction, dockerfile.escape).map_err(|error| wrong(error.reason))?;
        if let Command::From { .. } | Command::OnBuild(_) = written.command {
            return Err(wrong("FROM and ONBUILD are not allowed as triggers".to_owned()));
        }
        Ok(Self { line, text: format!("ONBUILD {}", written.text), ..written })
    }
}

/// The stage that is asked for; the last one, unless there is a name or a number.
pub(crate) fn target(stages: &[Stage], target: Option<&str>) -> Result<usize, Error> {
    let Some(target) = target.filter(|target| !target.is_empty()) else { return Ok(stages.len() - 1) };
    let found = named(stages, target).or_else(|| target.parse().ok().filter(|index| *index < stages.len()));
    found.ok_or_else(|| {
        let suggestion = suggestion(target, stages.iter().filter_map(|stage| stage.name.as_deref()));
        Error { line: 0, reason: format!("target stage {target:?} could not be found{suggestion}") }
    })
}

pub(crate) fn named(stages: &[Stage], name: &str) -> Option<usize> {
    stages.iter().rposition(|stage| stage.name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name)))
}

/// What a name stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Origin {
    Scratch,
    Stage(usize),
    Image(String),
    /// By its name in the request.
    Directory(String),
}

impl Build<'_> {
    /// What `FROM name` means in the stage of this place.
    pub fn base(&self, place: usize, name: &str) -> Result<Origin, String> {
        if let Some(context) = self.context(name) {
            return Ok(context);
        }
        match named(&self.stages[..place], name) {
            Some(stage) => Ok(Origin::Stage(stage)),
            None if name == "scratch" => Ok(Origin::Scratch),
            None => image(name),
        }
    }

    /// What `--from=name` means in the stage of this place: there a stage may also be its number.
    pub fn source(&self, place: usize, name: &str) -> Result<Origin, String> {
        if let Ok(number) = name.parse::<usize>() {
            let stage = self.stages[..place].get(number);
            let stage =
                stage.ok_or_else(|| format!("--from={name}: there is no stage {name} before this one"))?;
            let replaced = stage.name.as_ref().and_then(|name| self.context(name));
            return Ok(replaced.unwrap_or(Origin::Stage(number)));
        }
        match self.base(place, name) {
            Ok(Origin::Image(_)) | Err(_) if named(&self.stages[place..], name).is_some() => {
                Err(format!("cannot copy from stage {name:?}, it needs to be defined before this one"))
            }
            origin => origin,
        }
    }

    /// What the request has in place of a stage or an image.
    pub fn context(&self, name: &str) -> Option<Origin> {
        let (own, context) = self.request.contexts.iter().find(|(own, _)| short(own) == short(name))?;
        Some(match context {
            Context::Directory => Origin::Directory(own.clone()),
            Context::Image(image) if image == "scratch" => Origin::Scratch,
            Context::Image(image) => Origin::Image(image.clone()),
        })
    }
}

/// Without what Docker adds to a name by itself.
fn short(name: &str) -> String {
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    let name = name.strip_prefix("library/").unwrap_or(name);
    name.strip_suffix(":latest").unwrap_or(name).to_lowercase()
}

fn image(name: &str) -> Result<Origin, String> {
    let last = name.split('@').next().and_then(|name| name.rsplit('/').next()).unwrap_or_default();
    // What follows a colon is the tag, which may be in capitals, as hosts may.
    let last = last.split(':').next().unwrap_or_default();
    let valid = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-/:@".contains(c))
        && last.starts_with(|c: char| c.is_ascii_alphanumeric())
        && !last.contains(|c: char| c.is_ascii_uppercase());
    match valid {
        true => Ok(Origin::Image(name.to_owned())),
        false => Err(format!("{name:?} is neither an earlier stage nor a valid image name")),
    }
}
