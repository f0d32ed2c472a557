//! Loads the local Compose files, and implements `stack config`, which prints the resolved project.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use swarm_compose::{LoadOptions, MAX_FILE_BYTES, Node, OutputFormat, PreviewOptions, Project, text_file};
use swarm_model::terminal_text::escape_line;

use crate::cli::{ConfigArgs, ConfigSectionArgs, ModelFormat, ProjectArgs};
use crate::failure::{Failure, Result};

pub fn config(args: &ConfigArgs) -> Result<()> {
    let mut project = open(&args.project)?;
    project.select(&args.services).map_err(to_failure)?;
    let shown = match selected_names(&project, &args.part) {
        Some(names) => names.into_iter().map(|name| format!("{}\n", escape_line(&name))).collect(),
        None if args.part.quiet => return Ok(()),
        None => match args.format {
            ModelFormat::Yaml => project.print(OutputFormat::Yaml).map_err(to_failure)?,
            ModelFormat::Json => project.print(OutputFormat::Json).map_err(to_failure)? + "\n",
        },
    };
    Ok(io::stdout().write_all(shown.as_bytes())?)
}

/// Loads the Compose project that `args` selects, and warns about unset variables.
pub fn open(args: &ProjectArgs) -> Result<Project> {
    let directory = std::env::current_dir()?;
    let directory = directory
        .to_str()
        .ok_or_else(|| Failure::failed("the path of the current directory is not valid UTF-8"))?;
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    let is_visible =
        |(name, _): &(String, String)| !crate::token_login::SECRET_ENV_VARS.contains(&name.as_str());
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
    };
    let project = swarm_compose::open(&request, &LocalDisk).map_err(to_failure)?;
    for name in &project.unset_variables {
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

/// Returns the names that a flag such as `--services` selects, or `None` to print the whole project.
fn selected_names(project: &Project, part: &ConfigSectionArgs) -> Option<Vec<String>> {
    let keys = |kind| project.entries(kind).map(|(name, _)| name.clone()).collect();
    let services = || project.entries("services");
    Some(match part {
        ConfigSectionArgs { services: true, .. } => keys("services"),
        ConfigSectionArgs { volumes: true, .. } => keys("volumes"),
        ConfigSectionArgs { networks: true, .. } => keys("networks"),
        ConfigSectionArgs { images: true, .. } => {
            services().map(|(name, service)| image_name(project, name, service)).collect()
        }
        ConfigSectionArgs { profiles: true, .. } => {
            let all = services().chain(&project.disabled_services);
            let mut profiles: Vec<_> =
                all.flat_map(|(_, service)| service.texts_of("profiles")).map(str::to_owned).collect();
            profiles.sort();
            profiles.dedup();
            profiles
        }
        ConfigSectionArgs { environment: true, .. } => {
            project.variables.iter().map(|(name, value)| format!("{name}={value}")).collect()
        }
        _ => return None,
    })
}

/// Returns the service's image. An image that is built without a name is named `PROJECT-SERVICE`.
fn image_name(project: &Project, name: &str, service: &Node) -> String {
    match service.text_of("image") {
        "" => format!("{}-{name}", project.project_name),
        image => image.to_owned(),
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
        match path {
            "-" => text_file::read(io::stdin(), MAX_FILE_BYTES),
            path => text_file::read(File::open(path)?, MAX_FILE_BYTES),
        }
    }

    fn resolve_symlinks(&self, path: &str) -> String {
        let followed = Path::new(path).canonicalize().ok();
        followed.and_then(|path| path.into_os_string().into_string().ok()).unwrap_or_else(|| path.to_owned())
    }
}
