//! The differences between the specs that this release and earlier releases derive from the same Compose file.
//!
//! A release that translates an existing Compose key differently adds the difference here. An upgrade then changes no
//! deployed service, and `up` works while nodes run the earlier release.

use crate::{MountKind, ServiceSpec, empty_values};

impl ServiceSpec {
    /// Changes the spec into the one that the release with state format `format` derives from the same Compose service.
    /// Returns the settings of the file that then have no effect, as phrases for a warning.
    pub fn translate_like_release(&mut self, format: u32) -> Vec<String> {
        let mut ignored = Vec::new();
        if format < empty_values::FORMAT {
            ignored.extend(self.task.container.remove_empty_values());
        }
        // Format 14 rejected the other settings that are new since, so no file of that release has them.
        if format >= 14 {
            return ignored;
        }
        let container = &mut self.task.container;
        for mount in &mut container.mounts {
            let target = &mount.target;
            match &mut mount.kind {
                MountKind::Bind { flags, .. } => {
                    ignored
                        .extend(std::mem::take(flags).names().map(|it| format!("the flag {it} of {target}")));
                }
                MountKind::Tmpfs { exec, .. } => {
                    ignored
                        .extend(std::mem::take(exec).then(|| format!("the tmpfs option exec of {target}")));
                }
                MountKind::Volume { .. } | MountKind::Anonymous { .. } | MountKind::Nfs { .. } => {}
            }
        }
        let no_history = container.log_driver.take_if(|driver| driver.name == "none");
        ignored.extend(no_history.map(|_| "the logging driver none".to_owned()));
        if !std::mem::take(&mut self.exposed_ports).is_empty() {
            ignored.push("the key expose".to_owned());
        }
        self.downgrade_dependencies();
        if format < 13 {
            ignored.extend(self.drop_container_defaults());
        }
        ignored
    }

    /// Like [`Self::translate_like_release`], for a cluster whose nodes do not all support a later format. Returns warnings.
    pub fn adapt_to_format(&mut self, format: u32) -> Vec<String> {
        let ignored = self.translate_like_release(format).into_iter();
        ignored
            .map(|it| {
                format!(
                    "service {}: {it} has no effect until all nodes are upgraded and the service changes",
                    self.name
                )
            })
            .collect()
    }
}
