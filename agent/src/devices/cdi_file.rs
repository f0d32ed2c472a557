//! Parses a CDI file and applies its edits to a container spec.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use swarm_model::is_device_kind;
use swarm_runtime::{ContainerSpec, Device, Hook, Mount};

/// The size limit for a CDI file. The file of a host with sixteen GPUs has about 200 KiB.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// A CDI file. Unknown fields are rejected, because a device may not work without them.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeviceFile {
    cdi_version: String,
    pub kind: String,
    #[serde(default, rename = "annotations")]
    _annotations: BTreeMap<String, String>,
    pub devices: Vec<DeviceEntry>,
    /// The edits for every container that gets any of the file's devices.
    #[serde(default)]
    pub container_edits: ContainerEdits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeviceEntry {
    pub name: String,
    #[serde(default, rename = "annotations")]
    _annotations: BTreeMap<String, String>,
    #[serde(default)]
    pub container_edits: ContainerEdits,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<BindMount>,
    hooks: Vec<NamedHook>,
    #[serde(alias = "additionalGIDs")]
    additional_gids: Vec<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct DeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    /// The type and numbers are ignored, and read from the host's device node instead.
    #[serde(default, rename = "type")]
    _type: Option<String>,
    #[serde(default, rename = "major")]
    _major: Option<i64>,
    #[serde(default, rename = "minor")]
    _minor: Option<i64>,
    file_mode: Option<u32>,
    #[serde(default)]
    permissions: String,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct BindMount {
    host_path: PathBuf,
    container_path: String,
    #[serde(default)]
    options: Vec<String>,
    #[serde(default, rename = "type")]
    kind: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NamedHook {
    hook_name: String,
    path: String,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<String>,
    timeout: Option<u64>,
}

pub fn read(path: &Path) -> Result<DeviceFile, String> {
    let mut text = String::new();
    let file = File::open(path).map_err(|error| error.to_string())?;
    file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text).map_err(|error| error.to_string())?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(format!("the file exceeds the limit of {} MiB", MAX_FILE_BYTES >> 20));
    }
    let file: DeviceFile = if path.extension().is_some_and(|ending| ending == "json") {
        serde_json::from_str(&text).map_err(|error| error.to_string())?
    } else {
        let options = serde_saphyr::options! { coerce_quoted_scalars: true };
        serde_saphyr::from_str_with_options(&text, options).map_err(|error| error.to_string())?
    };
    file.validate()?;
    Ok(file)
}

impl DeviceFile {
    fn validate(&self) -> Result<(), String> {
        let major = self.cdi_version.trim_start_matches('v').split('.').next().unwrap_or_default();
        if !matches!(major, "0" | "1") {
            return Err(format!("cdiVersion {:?} is not supported: must be 0.x or 1.x", self.cdi_version));
        }
        if !is_device_kind(&self.kind) {
            return Err(format!("invalid kind {:?}: must be of the form vendor.com/class", self.kind));
        }
        self.container_edits.validate()?;
        self.devices.iter().try_for_each(|device| device.container_edits.validate())
    }
}

impl ContainerEdits {
    /// Rejects unsupported edits when the file is loaded, before a task is scheduled here for the device.
    fn validate(&self) -> Result<(), String> {
        let is_below_dev = |path: &Path| path.starts_with("/dev");
        for node in &self.device_nodes {
            if !is_below_dev(&node.path) || !node.host_path.iter().all(|path| is_below_dev(path)) {
                return Err(format!("device node {} must be under /dev", node.path.display()));
            }
            if !node.permissions.chars().all(|one| "rwm".contains(one)) {
                return Err(format!(
                    "invalid permissions {:?}: must contain only r, w and m",
                    node.permissions
                ));
            }
        }
        for mount in &self.mounts {
            let is_bind = mount.options.iter().any(|option| option == "bind" || option == "rbind");
            if !is_bind && !matches!(mount.kind.as_str(), "" | "bind" | "none") {
                return Err(format!("mount type {:?} is not supported", mount.kind));
            }
        }
        let is_known = |hook: &&NamedHook| {
            ["prestart", "createRuntime", "createContainer", "startContainer"].contains(&&*hook.hook_name)
        };
        match self.hooks.iter().find(|hook| !is_known(hook)) {
            Some(hook) => Err(format!("hook {:?} is not supported", hook.hook_name)),
            None => Ok(()),
        }
    }

    pub fn apply(&self, spec: &mut ContainerSpec) {
        spec.env.extend_from_slice(&self.env);
        spec.devices.extend(self.device_nodes.iter().map(DeviceNode::to_device));
        spec.mounts.extend(self.mounts.iter().map(BindMount::to_mount));
        // GID 0 means no group.
        let groups = self.additional_gids.iter().filter(|group| **group != 0);
        spec.additional_groups.extend(groups.map(ToString::to_string));
        for NamedHook { hook_name, path, args, env, timeout } in &self.hooks {
            let list = match hook_name.as_str() {
                "prestart" | "createRuntime" => &mut spec.hooks.create_runtime,
                "createContainer" => &mut spec.hooks.create_container,
                _ => &mut spec.hooks.start_container,
            };
            let (path, args, env) = (path.clone(), args.clone(), env.clone());
            list.push(Hook { path, args, env, timeout: *timeout });
        }
    }
}

impl DeviceNode {
    fn to_device(&self) -> Device {
        let access = if self.permissions.is_empty() { "rwm" } else { &self.permissions };
        Device {
            source: self.host_path.clone().unwrap_or_else(|| self.path.clone()),
            target: self.path.clone(),
            access: access.to_owned(),
            mode: self.file_mode,
            uid: self.uid,
            gid: self.gid,
        }
    }
}

impl BindMount {
    fn to_mount(&self) -> Mount {
        Mount::Bind {
            source: self.host_path.clone(),
            target: self.container_path.clone(),
            readonly: self.options.iter().any(|option| option == "ro"),
            from_image: false,
            flags: swarm_runtime::BindFlags::default(),
        }
    }
}
