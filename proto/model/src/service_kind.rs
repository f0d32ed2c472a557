//! The kinds of services, and the rules that need only specs. The store decides the rest, and records the kind.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{DependencyCondition, DockerContainer, ServiceSpec, SystemFields};

/// What a service is for. The first variant that fits applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceKind {
    /// `docker run` created the service. `auto_remove` is its `--rm` flag.
    Container {
        auto_remove: bool,
    },
    /// The service is never restarted and no stack deploys it, as with `run` and `compose run`.
    OneOff,
    /// The service runs to completion, e.g. a job or a migration.
    OneShot,
    Server,
}

impl ServiceKind {
    /// Returns the kind that the client stated in the service's labels, if any.
    pub fn stated(labels: &BTreeMap<String, String>) -> Option<Self> {
        labels.docker_container().map(|it| Self::Container { auto_remove: it == DockerContainer::AutoRemove })
    }
}

impl ServiceSpec {
    /// Whether the service is a job, or one of `others` waits for its completion.
    pub fn is_declared_one_shot<'a>(&self, others: impl Iterator<Item = &'a Arc<Self>>) -> bool {
        let mut dependencies = others.filter_map(|other| other.depends_on.get(&self.name));
        self.mode.is_job() || dependencies.any(|it| it.condition == DependencyCondition::Completed)
    }
}
