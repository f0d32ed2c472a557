//! The typed fields that the cluster and its clients keep on objects, and their encoding as labels.
//!
//! Released clients, agents and managers read and write these labels, so the keys and values are frozen. No other module
//! names the keys (`tests/tidy`). An operator can set any label, so a field is as untrusted as the rest of its object.

use std::collections::{BTreeMap, BTreeSet};

/// The key of [`SystemFields::is_from_command`], for the message that explains how to remove it.
pub const SECRET_COMMAND_LABEL: &str = "swarm.secret.command";
/// The key of [`SystemFields::allows_second_writer`].
pub const SECOND_WRITER_LABEL: &str = "swarm.allow-second-writer";

/// Each row has a getter, a setter, the type and the label's key.
macro_rules! fields {
    ($($(#[$doc:meta])* $get:ident, $set:ident: $type:ty = $key:expr;)*) => {
        /// Reads and writes the fields in an object's labels. Setting `None` or `false` removes the label.
        pub trait SystemFields {
            $($(#[$doc])* fn $get(&self) -> $type; fn $set(&mut self, value: $type);)*
        }

        impl SystemFields for BTreeMap<String, String> {$(
            fn $get(&self) -> $type {
                LabelValue::decode(self.get($key))
            }

            fn $set(&mut self, value: $type) {
                self.remove($key);
                self.extend(value.encode().map(|text| ($key.to_owned(), text)));
            }
        )*}
    };
}

fields! {
    /// Assigns an object to the scopes that include this stack, without making the object a part of the stack.
    scope_owner, set_scope_owner: Option<&String> = "swarm.owner";
    /// The `HOST:FILE` that first deployed a stack. `up` sets it on services and volumes.
    origin, set_origin: Option<&String> = "swarm.origin";

    // Nodes.
    /// The comma-separated constraints that a node meets in place of the nodes that it replaced in a rebuild.
    met_constraints, set_met_constraints: Option<&String> = "swarm.constraints.met";
    /// The constraints that exclude the node, because they excluded the nodes that it replaced.
    unmet_constraints, set_unmet_constraints: Option<&String> = "swarm.constraints.unmet";

    // Services.
    /// Marks a service that `docker run` created.
    docker_container, set_docker_container: Option<DockerContainer> = "swarm.docker-container";
    /// Whether a container needs a node for its files, but has not been started.
    is_held, set_held: bool = "swarm.docker-container.held";
    /// The ID of the node of the `docker run` command, which the container's new volumes prefer.
    home_node, set_home_node: Option<&String> = "swarm.home-node";
    /// See [`crate::standalone::is_on_bridge`].
    bridge, set_bridge: Option<BridgeState> = "swarm.docker-bridge";
    /// The name of the service's preview. Nodes keep no log history and no access log for a preview.
    preview, set_preview: Option<&String> = "swarm.preview";
    /// The `platform` of a Compose service. The managers narrow the image's platforms to it.
    requested_platform, set_requested_platform: Option<crate::Platform> = "swarm.platform";
    /// The image that `compose pull` found for the next deployment.
    pulled_image, set_pulled_image: Option<PulledImage<'_>> = "swarm.pulled";
    /// The `container_name` of a Compose service that was deployed in exact mode.
    container_name, set_container_name: Option<&String> = "swarm.container-name";
    /// The comma-separated dependencies with `restart: true`. In exact mode, the client restarts the service with them.
    restarts_with, set_restarts_with: Option<&String> = "swarm.restarts-with";
    /// Whether the service may write to a host path beside a container of Docker. It is also read from container labels.
    allows_second_writer, set_allows_second_writer: bool = SECOND_WRITER_LABEL;
    /// Whether the Docker API shows each replica as a Compose container. Exact mode sets it on new services.
    has_containers, set_has_containers: bool = "swarm.compose-containers";
    /// The slots that `docker stop` has stopped while the service keeps running.
    stopped_slots, set_stopped_slots: BTreeSet<u32> = "swarm.stopped-slots";
    /// The slot that `docker rm` has chosen for its scale-down.
    removed_slot, set_removed_slot: Option<u64> = "swarm.removed-slot";
    /// The newest revision whose tasks need no update, because `up --no-recreate` has added replicas beside them.
    kept_revision, set_kept_revision: Option<u64> = "swarm.kept-revision";
    /// The hash of the service's definition that `compose config --hash` prints.
    config_hash, set_config_hash: Option<&String> = "swarm.config-hash";
    /// Whether the restart policy was spelled `unless-stopped`.
    is_unless_stopped, set_unless_stopped: bool = "swarm.unless-stopped";
    /// How often commands such as `docker update` have changed the replicas. See [`crate::standalone`].
    live_changes, set_live_changes: Option<u64> = "swarm.live-changes";

    // Images.
    /// The names of the arguments with which `compose build` overrode the files. `up` does not rebuild such an image
    /// until its sources change.
    build_arguments, set_build_arguments: Option<&String> = "swarm.build-arguments";
    /// The digest of the sources of such an image.
    build_sources, set_build_sources: Option<&String> = "swarm.build-sources";

    // Volumes.
    /// The service for whose anonymous volume, or whose image's `VOLUME`, `up` created the volume.
    anonymous_owner, set_anonymous_owner: Option<&String> = "swarm.anonymous";
    /// Whether the Compose file declares the anonymous volume but the image does not, so that the file may drop it.
    is_compose_only, set_compose_only: bool = "swarm.anonymous.in-file";
    /// The project path that the volume replaces. Like files on a disk, the volume outlives a plain `down -v`.
    project_path, set_project_path: Option<&String> = "swarm.path";
    /// Marks the volume of a project path that a host path backed at deployment.
    host_path_kind, set_host_path_kind: Option<HostPathKind> = "swarm.path.host";
    /// Whether the host path is in a CI job's checkout, and was mounted only for containers that end with the job.
    is_transient, set_transient: bool = "swarm.path.transient";
    /// The mount point of the file system on which the volume's host path was created.
    mount_point, set_mount_point: Option<&String> = "swarm.path.mount-point";
    /// The digest of the local path at the time of the first upload.
    upload_digest, set_upload_digest: Option<&String> = "swarm.path.digest";
    /// The hashes of the entries that the volume was filled with. Only `swarmctl` decodes them.
    upload_hashes, set_upload_hashes: Option<&String> = "swarm.path.files";
    /// The local path's state at an upload, also on the config that records the last one. Only `swarmctl` decodes it.
    upload_stamp, set_upload_stamp: Option<&String> = "swarm.path.stamp";

    // Secrets and configs.
    /// The project file that the content came from.
    source_path, set_source_path: Option<&String> = "swarm.path.source";
    /// Whether a secret's content came from `--secret-command`.
    is_from_command, set_from_command: bool = SECRET_COMMAND_LABEL;
    /// The creation time of the volume whose files a config lists. The config does not apply to a later volume.
    listed_volume_micros, set_listed_volume_micros: Option<u64> = "swarm.volume.created";
    /// Replaces the previous field on a config without a file list, so that older clients ignore the config.
    unlisted_volume_micros, set_unlisted_volume_micros: Option<u64> = "swarm.volume.unlisted";
}

/// What happens to a container after it exits. `AutoRemove` is `docker run --rm`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DockerContainer {
    Keep,
    AutoRemove,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BridgeState {
    Connected,
    Disconnected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPathKind {
    File,
    Directory,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PulledImage<'a> {
    /// The name as written in the Compose files.
    pub name: &'a str,
    pub digest: &'a str,
}

/// Converts between a field and its label's value. `None` is an absent label.
trait LabelValue<'a> {
    fn decode(text: Option<&'a String>) -> Self;
    fn encode(self) -> Option<String>;
}

macro_rules! encodings {
    ($($type:ty: |$text:ident| $decode:expr, |$value:ident| $encode:expr;)*) => {$(
        impl<'a> LabelValue<'a> for $type {
            fn decode($text: Option<&'a String>) -> Self {
                $decode
            }

            fn encode(self) -> Option<String> {
                let $value = self;
                $encode.map(String::from)
            }
        }
    )*};
}

encodings! {
    bool: |text| text.is_some(), |it| it.then_some("true");
    Option<&'a String>: |text| text, |it| it;
    Option<crate::Platform>: |text| crate::Platform::parse(text?), |it| Some(it?.to_string());
    Option<u64>: |text| text?.parse().ok(), |it| Some(it?.to_string());
    BTreeSet<u32>:
        |text| text.into_iter().flat_map(|it| it.split(',')).flat_map(str::parse).collect(),
        |it| (!it.is_empty()).then(|| Vec::from_iter(it.iter().map(u32::to_string)).join(","));
    Option<DockerContainer>:
        |text| Some(if text? == "auto-remove" { DockerContainer::AutoRemove } else { DockerContainer::Keep }),
        |it| Some(if it? == DockerContainer::AutoRemove { "auto-remove" } else { "keep" });
    Option<BridgeState>:
        |text| Some(if text? == "connected" { BridgeState::Connected } else { BridgeState::Disconnected }),
        |it| Some(if it? == BridgeState::Connected { "connected" } else { "disconnected" });
    Option<HostPathKind>:
        |text| Some(if text? == "file" { HostPathKind::File } else { HostPathKind::Directory }),
        |it| Some(if it? == HostPathKind::File { "file" } else { "directory" });
    Option<PulledImage<'a>>:
        |text| text?.split_once('@').map(|(name, digest)| PulledImage { name, digest }),
        |it| it.map(|it| format!("{}@{}", it.name, it.digest));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_keep_the_labels_of_released_versions() {
        let released = [
            ("swarm.docker-container", "auto-remove"),
            ("swarm.docker-bridge", "connected"),
            ("swarm.path.host", "file"),
            ("swarm.pulled", "web:1@sha256:ab"),
            ("swarm.volume.created", "7"),
            ("swarm.secret.command", "true"),
        ];
        let released = BTreeMap::from(released.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let mut labels = BTreeMap::from([("swarm.docker-container.held".to_owned(), String::new())]);
        assert!(labels.is_held());
        labels.set_held(false);
        labels.set_docker_container(released.docker_container());
        labels.set_bridge(released.bridge());
        labels.set_host_path_kind(released.host_path_kind());
        labels.set_pulled_image(released.pulled_image());
        labels.set_listed_volume_micros(released.listed_volume_micros());
        labels.set_from_command(released.is_from_command());
        assert_eq!(labels, released);
    }
}
