//! The steps of a build.

use crate::{Copy, CopyFrom, MountKind, Run};

/// All that is to be done for the target, and nothing else.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Each comes after those that it needs. Steps that do not need each other may be done at the same time.
    pub steps: Vec<Step>,
    /// The image's file system.
    pub result: Source,
    /// The image's configuration as a JSON document of OCI's form with Docker's additions, but for `rootfs`, `created` and the
    /// times in `history` that are not the base's.
    pub config: String,
    /// `SOURCE_DATE_EPOCH`, seconds since 1970: what `created` and those times are to be.
    pub epoch: Option<u64>,
}

impl Plan {
    /// Places of the steps whose layers are the image's, the top one first.
    pub fn layers(&self) -> impl Iterator<Item = usize> {
        std::iter::successors(self.result.step(), |step| self.steps[*step].base.step())
    }
}

/// A file system.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// With nothing in it.
    Scratch,
    /// By the name that [`crate::Answer::Needs`] had.
    Image(String),
    /// What the step of this place in [`Plan::steps`] left.
    Step(usize),
}

impl Source {
    fn step(&self) -> Option<usize> {
        match self {
            Self::Step(step) => Some(*step),
            Self::Scratch | Self::Image(_) => None,
        }
    }
}

/// One instruction that changes the file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// In the Dockerfile, from 1.
    pub line: u32,
    /// As people read it, `[builder 2/4] RUN make`.
    pub name: String,
    /// What it begins with.
    pub base: Source,
    pub operation: Operation,
}

impl Step {
    /// Places of the steps that it begins with, or takes files from.
    pub fn needs(&self) -> impl Iterator<Item = usize> {
        let others: Vec<&CopyFrom> = match &self.operation {
            Operation::Copy(copy) => vec![&copy.from],
            Operation::Run(run) => run.mounts.iter().filter_map(|mount| mount.kind.source()).collect(),
            Operation::MakeDirectory { .. } => Vec::new(),
        };
        let others = others.into_iter().filter_map(|from| match from {
            CopyFrom::Source(source) => source.step(),
            CopyFrom::Context | CopyFrom::NamedContext(_) => None,
        });
        self.base.step().into_iter().chain(others)
    }
}

impl MountKind {
    fn source(&self) -> Option<&CopyFrom> {
        match self {
            Self::Bind { from, .. } => Some(from),
            Self::Cache { from, .. } => from.as_ref().map(|(from, _)| from),
            Self::Tmpfs { .. } | Self::Secret { .. } | Self::SecretVariable { .. } | Self::Ssh { .. } => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Run(Run),
    Copy(Copy),
    /// `WORKDIR`: the directory and those above it are made if they are missing, for this user.
    MakeDirectory {
        path: String,
        user: String,
    },
}
