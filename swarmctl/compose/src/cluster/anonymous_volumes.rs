//! Turns anonymous volumes and an image's `VOLUME` paths into named volumes of the stack, so that they outlive a task.
//!
//! This applies to services with one replica. It runs after translation, because it needs the resolved images.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{Mount, MountKind, OnNodeLoss, ServiceMode, ServiceSpec, SystemFields, UpdateOrder};

use super::local_files::is_within;
use super::{Note, NoteSubject, Stack, StackService, Volume, volumes_from};
use crate::error::Error;
use crate::hash::fnv1a;

/// The maximum length of a volume name before its hash. Volume names have at most 100 characters.
const MAX_PREFIX_CHARS: usize = 80;

impl Stack {
    /// Names the anonymous volumes, then applies `volumes_from`. Call it once, when the replica counts are final.
    ///
    /// `image_volumes` has the `VOLUME` paths by full service name. `warm` has the volumes with warm copies. Fails if
    /// `volumes_from` names a service whose anonymous volumes cannot be shared.
    pub fn resolve_volumes(
        &mut self,
        image_volumes: &BTreeMap<String, Vec<String>>,
        warm: &BTreeSet<String>,
    ) -> Result<(), Error> {
        for name in volumes_from::order_by_sources(self) {
            volumes_from::inherit_mounts(self, &name);
            let Some(member) = self.services.get_mut(&name).filter(|member| member.pre_start_of.is_none())
            else {
                continue;
            };
            let declared = image_volumes.get(&member.spec.name).map_or(&[][..], Vec::as_slice);
            let mut mounts = member.spec.task.container.mounts.clone();
            mounts.extend(image_mounts(&member.spec, declared));
            if !mounts.iter().any(|mount| matches!(mount.kind, MountKind::Anonymous { .. })) {
                continue;
            }
            match self.ephemeral_reason(&name, warm) {
                None => self.name_anonymous_volumes(&name, mounts, declared),
                Some(reason) => {
                    volumes_from::check_not_shared(self, &name, reason)?;
                    self.add_note(
                        &name,
                        format!(
                            "data in anonymous volumes is lost whenever a task is replaced, because {reason}"
                        ),
                        NoteSubject::DataLoss,
                    );
                }
            }
        }
        self.share_mounts_with_pre_start();
        Ok(())
    }

    fn ephemeral_reason(&self, name: &str, warm: &BTreeSet<String>) -> Option<&'static str> {
        let spec = &self.services.get(name)?.spec;
        let mut specs = self.services.values().map(|member| &member.spec);
        let primary = specs.find(|other| spec.primary_service() == Some(other.name.as_str()));
        let is_shared = volumes_from::find_dependent(self, name).is_some();
        [spec].into_iter().chain(primary).find_map(|spec| match spec.mode {
            ServiceMode::Global | ServiceMode::GlobalJob => Some("the service runs on every node"),
            ServiceMode::Replicated { replicas: 2.. }
            | ServiceMode::ReplicatedJob { completions: 2.., .. } => Some("the service has several replicas"),
            ServiceMode::ReplicatedJob { .. } if !is_shared => Some("the service is a job"),
            ServiceMode::Replicated { .. } | ServiceMode::ReplicatedJob { .. } => {
                let follows = self.follows_data(spec);
                if spec
                    .on_node_loss
                    .is_some_and(|it| it != OnNodeLoss::Wait && !(follows && it == OnNodeLoss::Warm))
                {
                    Some("x-swarm.on_node_loss allows the service to move to another node")
                } else if spec.update.order == Some(UpdateOrder::StartFirst) && !is_shared {
                    Some("the update order is start-first")
                } else if !follows && spec.task.container.volumes().any(|volume| warm.contains(volume)) {
                    Some("the service mounts a volume with warm copies (standby copies on other nodes)")
                } else {
                    None
                }
            }
        })
    }

    /// Sets the service's mounts, and names each anonymous volume. `declared` has the image's `VOLUME` paths.
    fn name_anonymous_volumes(&mut self, name: &str, mut mounts: Vec<Mount>, declared: &[String]) {
        let Some(StackService { spec, .. }) = self.services.get_mut(name) else { return };
        let mut labels = BTreeMap::new();
        labels.set_anonymous_owner(Some(&spec.name));
        labels.set_origin(spec.labels.origin());
        let mut notes = Vec::new();
        for mount in &mut mounts {
            let MountKind::Anonymous { no_copy } = mount.kind else { continue };
            let volume = volume_name(&spec.name, name, &mount.target);
            notes.push(format!("{} is stored in the volume {volume}", mount.target));
            let mut labels = labels.clone();
            if !declared.iter().any(|path| normalize_path(path) == normalize_path(&mount.target)) {
                labels.set_compose_only(true);
            }
            self.volumes.insert(volume.clone(), Volume { labels, ..Volume::default() });
            mount.kind = MountKind::Volume { name: volume, no_copy, subpath: String::new() };
        }
        // Sort anonymous volumes by target, so that the spec is the same whether Compose or the image declares them.
        mounts.sort_by_key(|mount| match &mount.kind {
            MountKind::Volume { name, .. } if self.volumes.get(name).is_some_and(Volume::is_anonymous) => {
                Some(mount.target.clone())
            }
            _ => None,
        });
        spec.task.container.mounts = mounts;
        for text in notes {
            self.add_note(name, text, NoteSubject::Section(format!("services.{name}")));
        }
    }

    fn share_mounts_with_pre_start(&mut self) {
        let of_service = |(name, step): (&String, &StackService)| {
            let container = &self.services.get(step.pre_start_of.as_ref()?)?.spec.task.container;
            Some((name.clone(), container.mounts.clone(), container.files.clone()))
        };
        for (name, mounts, files) in self.services.iter().filter_map(of_service).collect::<Vec<_>>() {
            if let Some(step) = self.services.get_mut(&name) {
                let container = &mut step.spec.task.container;
                (container.mounts, container.files) = (mounts, files);
            }
        }
    }

    fn add_note(&mut self, service: &str, text: String, subject: NoteSubject) {
        if let Some(mounts) = self.mount_sources.get(service) {
            self.notes.push(Note {
                position: mounts.node.position.clone(),
                key: format!("services.{service}"),
                text,
                subject,
            });
        }
    }
}

impl Volume {
    fn is_anonymous(&self) -> bool {
        self.labels.anonymous_owner().is_some()
    }
}

/// An anonymous mount for each `VOLUME` that no mount of the service covers. Agents apply the same rule.
fn image_mounts(spec: &ServiceSpec, declared: &[String]) -> Vec<Mount> {
    let used_targets = volumes_from::mount_targets(&spec.task.container);
    let targets: BTreeSet<String> =
        declared.iter().filter(|path| is_mountable(path)).map(|path| normalize_path(path)).collect();
    let uncovered =
        targets.into_iter().filter(|target| !used_targets.iter().any(|other| is_within(target, other)));
    uncovered
        .map(|target| Mount { kind: MountKind::Anonymous { no_copy: false }, target, read_only: false })
        .collect()
}

fn is_mountable(path: &str) -> bool {
    let is_kernel = ["/proc", "/sys", "/dev"].iter().any(|kernel| is_within(&normalize_path(path), kernel));
    let is_plain = !path.contains("{{") && !path.split('/').any(|part| part == "..");
    path.starts_with('/') && normalize_path(path) != "/" && is_plain && !is_kernel
}

fn normalize_path(path: &str) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    format!("/{}", parts.join("/"))
}

/// Builds a name such as `shop_db_var-lib-mysql_1a2b3c4d`. The hash distinguishes names with the same readable part.
fn volume_name(full_name: &str, service: &str, target: &str) -> String {
    let target = normalize_path(target);
    let plain =
        |character: char| if character.is_ascii_alphanumeric() || character == '_' { character } else { '-' };
    let readable = format!("{full_name}_{}", target.trim_start_matches('/'));
    let readable: String = readable.chars().map(plain).take(MAX_PREFIX_CHARS).collect();
    format!("{readable}_{:08x}", fnv1a(&format!("{full_name}:{service}:{target}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_stable_valid_and_distinct() {
        assert_eq!(volume_name("shop_db", "db", "/var/lib/mysql/"), "shop_db_var-lib-mysql_c9eb97bd");
        assert_ne!(volume_name("shop_db", "db", "/a/b"), volume_name("shop_db", "db", "/a-b"));
        assert_ne!(volume_name("a_b_c", "c", "/d"), volume_name("a_b_c", "b_c", "/d"));
        for target in ["/x.held-1", "/größe", &"/long".repeat(100)] {
            let name = volume_name("shop_db", "db", target);
            assert_eq!(swarm_model::check_volume_name(&name), Ok(()), "{target}");
        }
    }

    #[test]
    fn invalid_image_volumes_are_ignored() {
        for path in ["/", "data", "/a/../b", "/proc/x", "//dev", "/{{.Task.ID}}"] {
            assert!(!is_mountable(path), "{path}");
        }
        assert!(is_mountable("/device/"));
    }
}
