//! `stack config` and `route from-traefik`: print the resolved project. They need no cluster.

use std::collections::BTreeSet;
use std::io::{self, Write};

use swarm_compose::{Node, OutputFormat, Project, traefik};
use swarm_model::terminal_text::escape_line;

use crate::cli::{ConfigArgs, ConfigSectionArgs, ModelFormat, ProjectArgs};
use crate::deploy::project::{self, open, to_failure};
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

/// Prints the routes for all Traefik labels of the project, as an override file.
pub fn print_routes(args: &ProjectArgs) -> Result<()> {
    let translation = traefik::translate(&project::open(args)?, &BTreeSet::new());
    if translation.is_empty() {
        return Err(Failure::failed("no service has Traefik labels that describe a route")
            .hint("select other Compose files with -f, or enable a profile with --profile"));
    }
    print!("{translation}");
    let count: usize = translation.problems.values().map(BTreeSet::len).sum();
    if count > 0 {
        eprintln!(
            "warning: some labels are not translated; the comments in the output give the reasons ({count})"
        );
    }
    Ok(())
}
