//! Devices that their vendors describe in files on this node, with all that a container needs for them: the Container Device
//! Interface, <https://github.com/cncf-tags/container-device-interface>.
//!
//! The files are the node's own and are believed, as the runtime believes the daemon. One that cannot be used is reported, and
//! takes nothing but its own devices away.

mod cdi_file;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use swarm_agent_core::Event;
use swarm_model::{
    EngineDescription, GenericSupply, GivenNames, MAX_DEVICE_NAMES, device_name, is_device_kind,
};
use swarm_runtime::ContainerSpec;

use crate::answers::Answers;
use cdi_file::{DeviceFile, Edits};

/// How often it is looked whether a file has changed. Drivers write theirs when the host boots, or when a device comes.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// Files of one directory; a vendor has one or two.
const MAX_FILES: usize = 256;
/// What vendors call all of their devices together: it is none of them.
const ALL: &str = "all";
/// The generic resource that a node has without a word of its operator, and the class of devices that it is.
const GPU: &str = "gpu";

/// What the files say at a moment.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    /// By their whole names.
    known: BTreeMap<String, Described>,
    /// Why files are left out.
    problems: Vec<String>,
}

#[derive(Debug)]
struct Described {
    edits: Edits,
    file: Arc<DeviceFile>,
}

/// Files with the time of their last change and their sizes.
type Look = Vec<(PathBuf, Option<SystemTime>, u64)>;

impl Devices {
    /// What a later directory says of a device counts.
    pub fn read(directories: &[PathBuf]) -> Self {
        let mut devices = Self::default();
        for directory in directories {
            let mut here = BTreeMap::new();
            for (path, ..) in look(directory) {
                if let Err(reason) = cdi_file::read(&path).and_then(|file| add(&mut here, file)) {
                    devices.problems.push(format!("{}: {reason}", path.display()));
                }
            }
            devices.known.extend(here);
        }
        while devices.known.len() > MAX_DEVICE_NAMES {
            if let Some((name, _)) = devices.known.pop_last() {
                devices.problems.push(format!(
                    "device {name} is ignored: the node exceeds the limit of {MAX_DEVICE_NAMES} CDI \
                     devices"
                ));
            }
        }
        devices
    }

    /// The node with its devices. Those of a class are one of its generic resources where its operator says so (`fpga=vendor.com/fpga`),
    /// and GPUs unless he says something else of them.
    fn describe(&self, engine: &EngineDescription) -> EngineDescription {
        let mut engine = engine.clone();
        for supply in engine.generic_resources.values_mut() {
            if let GenericSupply::Names(names) = supply {
                let (kinds, mut others): (BTreeSet<_>, BTreeSet<_>) =
                    std::mem::take(names).into_iter().partition(|name| is_device_kind(name));
                others.extend(self.units(|kind| kinds.contains(kind)));
                *names = others;
            }
        }
        let gpus = self.units(|kind| kind.ends_with("/gpu"));
        if !gpus.is_empty() {
            engine.generic_resources.entry(GPU.to_owned()).or_insert(GenericSupply::Names(gpus));
        }
        engine.devices = self.known.keys().cloned().collect();
        engine
    }

    /// Each device of these kinds by one name: many have several, as a number and a serial one.
    fn units(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let mut seen: Vec<&Edits> = Vec::new();
        let mut units = BTreeSet::new();
        for (whole, Described { edits, .. }) in &self.known {
            let is_one = device_name(whole).is_some_and(|(kind, name)| name != ALL && is_wanted(kind));
            if is_one && !seen.contains(&edits) {
                seen.push(edits);
                units.insert(whole.clone());
            }
        }
        units
    }

    /// Gives a container these devices.
    pub fn add_to<'a>(
        &self,
        spec: &mut ContainerSpec,
        names: impl IntoIterator<Item = &'a String>,
    ) -> Result<(), String> {
        let mut files: Vec<&Arc<DeviceFile>> = Vec::new();
        for name in names {
            let device = self.known.get(name).ok_or_else(|| {
                let of_files = self.problems.iter().map(|problem| format!("; {problem}")).collect::<String>();
                format!("device {name} not found on this node{of_files}")
            })?;
            if !files.iter().any(|file| Arc::ptr_eq(file, &device.file)) {
                device.file.container_edits.apply(spec);
                files.push(&device.file);
            }
            device.edits.apply(spec);
        }
        // One inside of another comes after it, or it would be hidden.
        spec.mounts.sort_by_key(|mount| Path::new(mount.target()).components().count());
        Ok(())
    }
}

/// The devices among what a task was given of generic resources.
pub(crate) fn given_devices(given: &GivenNames) -> impl Iterator<Item = &String> {
    given.values().flatten().filter(|name| device_name(name).is_some())
}

/// Two files that describe the same device are a mistake that nobody can decide: the second one is left out.
fn add(devices: &mut BTreeMap<String, Described>, file: DeviceFile) -> Result<(), String> {
    let file = Arc::new(file);
    let named = |device: &cdi_file::DeviceEntry| {
        let whole = format!("{}={}", file.kind, device.name);
        match device_name(&whole) {
            None => Err(format!("invalid CDI device name {whole:?}")),
            Some(_) if devices.contains_key(&whole) => {
                Err(format!("device {whole} is already defined in another CDI file"))
            }
            Some(_) => {
                Ok((whole, Described { edits: device.container_edits.clone(), file: Arc::clone(&file) }))
            }
        }
    };
    let described: Vec<_> = file.devices.iter().map(named).collect::<Result<_, _>>()?;
    devices.extend(described);
    Ok(())
}

/// By name, so that the outcome is always the same.
fn look(directory: &Path) -> Look {
    let Ok(entries) = fs::read_dir(directory) else { return Look::new() };
    let is_ours =
        |path: &PathBuf| path.extension().is_some_and(|ending| ending == "json" || ending == "yaml");
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_ours).collect();
    paths.sort();
    paths.truncate(MAX_FILES);
    let seen = |path: PathBuf| {
        let found = fs::metadata(&path).ok();
        let changed = found.as_ref().and_then(|found| found.modified().ok());
        (path, changed, found.map_or(0, |found| found.len()))
    };
    paths.into_iter().map(seen).collect()
}

/// The node as its files describe it, and who looks after them.
pub(crate) struct DeviceWatch {
    directories: Vec<PathBuf>,
    /// Without devices.
    bare: EngineDescription,
    seen: Vec<Look>,
    pub engine: EngineDescription,
}

impl DeviceWatch {
    pub fn new(directories: Vec<PathBuf>, bare: EngineDescription) -> Self {
        let mut watch = Self { directories, engine: bare.clone(), bare, seen: Vec::new() };
        watch.look();
        watch
    }

    /// Whether the node is another one now.
    fn look(&mut self) -> bool {
        let seen: Vec<Look> = self.directories.iter().map(|directory| look(directory)).collect();
        if seen == self.seen {
            return false;
        }
        self.seen = seen;
        let devices = Devices::read(&self.directories);
        for problem in &devices.problems {
            tracing::warn!("cannot load a CDI device spec: {problem}");
        }
        let engine = devices.describe(&self.bare);
        let is_new = engine != self.engine;
        self.engine = engine;
        is_new
    }

    /// Tells the core whenever it is.
    pub async fn run(mut self, answers: Answers) {
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            if self.look() {
                tracing::info!(devices = self.engine.devices.len(), "the node's CDI devices changed");
                answers.send(Event::Described { engine: Box::new(self.engine.clone()) }).await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
