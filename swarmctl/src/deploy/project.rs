//! Loads the local Compose files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use sha2::{Digest, Sha256};
use swarm_compose::{LoadOptions, MAX_FILE_BYTES, PreviewOptions, Project, SkippedSteps, text_file};

use crate::cli::ProjectArgs;
use crate::failure::{Failure, Result};

/// One command may load the project several times, but can read stdin or a pipe only once, and warns only once.
static STREAMS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());
static REPORTED_VARIABLES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Loads the Compose project that `args` selects, and warns about unset variables.
pub fn open(args: &ProjectArgs) -> Result<Project> {
    open_partly(args, SkippedSteps::default())
}

fn open_partly(args: &ProjectArgs, skipped: SkippedSteps) -> Result<Project> {
    let directory = std::env::current_dir()?;
    let directory = directory
        .to_str()
        .ok_or_else(|| Failure::failed("the path of the current directory is not valid UTF-8"))?;
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    let is_visible = |(name, _): &(String, String)| {
        !crate::connection::token_login::SECRET_ENV_VARS.contains(&name.as_str())
    };
    let request = LoadOptions {
        directory: directory.to_owned(),
        variables: std::env::vars_os().filter_map(text).filter(is_visible).collect(),
        files: args.file.clone(),
        project_directory: args.project_directory.clone(),
        project_name: args.project_name.clone(),
        env_files: args.env_file.clone(),
        active_profiles: args.profile.clone(),
        run_mounts: args.run_mounts.clone(),
        preview: preview_options(args)?,
        skipped,
    };
    let project = swarm_compose::open(&request, &LocalDisk).map_err(to_failure)?;
    let is_new = |name: &&String| REPORTED_VARIABLES.lock().is_ok_and(|mut all| all.insert((*name).clone()));
    for name in project.unset_variables.iter().filter(is_new) {
        eprintln!("warning: the variable {name} is not set; using an empty string");
    }
    Ok(project)
}

fn preview_options(args: &ProjectArgs) -> Result<Option<PreviewOptions>> {
    match (args.preview.clone(), args.preview_domain.clone()) {
        (Some(name), domain) => Ok(Some(PreviewOptions { name, domain, ..args.preview_options.clone() })),
        (None, Some(_)) => Err(Failure::usage("--preview-domain requires --preview NAME")),
        (None, None) => Ok(None),
    }
}

pub fn to_failure(error: swarm_compose::Error) -> Failure {
    let failure = Failure::failed(error.to_string());
    match error.advice {
        Some(advice) => failure.hint(advice),
        None => failure,
    }
}

struct LocalDisk;

impl swarm_compose::Files for LocalDisk {
    fn read(&self, path: &str) -> io::Result<String> {
        if path != "-" && std::fs::metadata(path)?.is_file() {
            return text_file::read(File::open(path)?, MAX_FILE_BYTES);
        }
        let mut streams = STREAMS.lock().unwrap_or_else(PoisonError::into_inner);
        let text = match streams.get(path) {
            Some(text) => return Ok(text.clone()),
            None if path == "-" => text_file::read(io::stdin(), MAX_FILE_BYTES)?,
            None => text_file::read(File::open(path)?, MAX_FILE_BYTES)?,
        };
        streams.insert(path.to_owned(), text.clone());
        Ok(text)
    }

    fn resolve_symlinks(&self, path: &str) -> String {
        let followed = Path::new(path).canonicalize().ok();
        followed.and_then(|path| path.into_os_string().into_string().ok()).unwrap_or_else(|| path.to_owned())
    }
}

/// Reads the project, reduced to `services` and their dependencies. Naming a service activates its profiles.
pub fn open_selected(args: &ProjectArgs, services: &[String]) -> Result<Project> {
    open_selected_partly(args, services, SkippedSteps::default())
}

/// Like [`open_selected`], for a project that is only printed.
pub fn open_selected_partly(
    args: &ProjectArgs,
    services: &[String],
    skipped: SkippedSteps,
) -> Result<Project> {
    let mut project = open_partly(args, skipped)?;
    let activates_profile = services.iter().any(|name| project.disabled_services.contains_key(name));
    project.select(services).map_err(to_failure)?;
    // Reload with the new profiles, as the first load skipped inactive services' files.
    if activates_profile {
        project = open_partly(&ProjectArgs { profile: project.active_profiles, ..args.clone() }, skipped)?;
        project.select(services).map_err(to_failure)?;
    }
    Ok(project)
}

/// The name and directory of the Compose project that the current directory belongs to.
pub fn project_directory() -> Option<(String, String)> {
    open(&ProjectArgs::default()).ok().map(|project| (project.project_name, project.directory))
}

/// Returns the hash by which Compose detects a changed service.
pub fn config_hash(service: &swarm_compose::Node) -> Result<String> {
    let digest = Sha256::digest(swarm_compose::hashed_settings(service).map_err(to_failure)?);
    Ok(hex::encode(digest))
}
