//! Decides whether a retry can fix a failed start. An image never changes, but others can write to a mount.

use std::path::Path;

use crate::failure::Failure;
use crate::launch::command::{candidate_paths, search_path};
use crate::spec::{ContainerSpec, Mount};

/// Whether a container's command and its `/etc/passwd` or `/etc/group` may be on a mount that others can change.
#[derive(Debug, Clone, Copy)]
pub struct SharedStartInputs {
    is_command_shared: bool,
    are_accounts_shared: bool,
}

impl SharedStartInputs {
    #[must_use]
    pub fn from_spec(spec: &ContainerSpec) -> Self {
        let is_shared = |path: &str| {
            let path = path_clean::clean(Path::new("/").join(&spec.cwd).join(path));
            spec.mounts.iter().any(|mount| {
                has_other_writers(mount)
                    && path.starts_with(path_clean::clean(Path::new("/").join(mount.target())))
            })
        };
        let command = spec.args.first().map_or("", String::as_str);
        Self {
            is_command_shared: candidate_paths(command, search_path(&spec.env))
                .iter()
                .any(|path| is_shared(path)),
            are_accounts_shared: is_shared("/etc/passwd") || is_shared("/etc/group"),
        }
    }

    /// Whether every start of the same spec fails in this way.
    #[must_use]
    pub fn is_permanent_failure(self, failure: &Failure) -> bool {
        match failure {
            Failure::CommandNotFound { .. } | Failure::NotExecutable { .. } => !self.is_command_shared,
            Failure::User { .. } => !self.are_accounts_shared,
            Failure::ExecUnavailable { .. }
            | Failure::Workdir { .. }
            | Failure::Image { .. }
            | Failure::Mount { .. }
            | Failure::Source { .. }
            | Failure::SourceHung { .. }
            | Failure::Setup { .. } => false,
        }
    }
}

fn has_other_writers(mount: &Mount) -> bool {
    match mount {
        // A relative source belongs to this container alone.
        Mount::Bind { source, .. } => source.is_absolute(),
        Mount::Nfs { .. } => true,
        Mount::Tmpfs { .. } | Mount::Layers { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inputs(command: &str, source: &str, target: &str) -> SharedStartInputs {
        let target = target.to_owned();
        let mount = Mount::Bind {
            source: source.into(),
            target,
            readonly: true,
            from_image: false,
            flags: Default::default(),
        };
        SharedStartInputs::from_spec(&ContainerSpec {
            args: vec![command.to_owned()],
            env: vec!["PATH=/bin:/venv/bin".to_owned()],
            cwd: "/app".to_owned(),
            mounts: vec![mount],
            ..ContainerSpec::default()
        })
    }

    #[test]
    fn a_command_is_retried_only_if_a_shared_mount_can_provide_it() {
        for (command, source, target, is_permanent) in [
            ("python", "/volume", "/data", true),
            ("python", "/volume", "/bin/other", true),
            ("python", "/volume", "/venv", false),
            ("python", "/volume", "/bin/python", false),
            ("python", "anonymous", "/venv", true),
            ("./start", "/volume", "/app/", false),
            ("../data/start", "/volume", "/data", false),
            ("../start", "/volume", "/app", true),
            ("/database/start", "/volume", "/data", true),
        ] {
            let (name, reason) = (command.to_owned(), String::new());
            let missing = Failure::CommandNotFound { command: name.clone(), reason: reason.clone() };
            for failure in [missing, Failure::NotExecutable { command: name, reason }] {
                let found = inputs(command, source, target).is_permanent_failure(&failure);
                assert_eq!(found, is_permanent, "{command} with {source} at {target}");
            }
        }
    }

    #[test]
    fn an_unknown_user_is_permanent_and_a_busy_host_is_not() {
        let user = Failure::User { user: "ann".to_owned(), reason: String::new() };
        assert!(inputs("sh", "/volume", "/bin").is_permanent_failure(&user));
        assert!(!inputs("sh", "/etc/passwd", "/etc/passwd").is_permanent_failure(&user));
        let busy = Failure::ExecUnavailable { command: "sh".to_owned(), reason: String::new() };
        assert!(!inputs("sh", "/volume", "/data").is_permanent_failure(&busy));
    }
}
