//! `stack config` and `route from-traefik`: print the resolved project. They need no cluster.

use std::collections::BTreeSet;
use std::io::{self, Write};

use serde_json::json;
use swarm_compose::{Node, OutputFormat, Project, VariableUse, cluster, traefik};
use swarm_model::terminal_text::escape_line;

use crate::cli::{ConfigArgs, ConfigSectionArgs, ModelFormat, ProjectArgs};
use crate::deploy::project::{self, to_failure};
use crate::failure::{Failure, Result};

pub fn config(args: &ConfigArgs) -> Result<()> {
    let hashed = args.part.hash.iter().filter(|names| *names != "*").flat_map(|names| names.split(','));
    let hashed: Vec<String> = hashed.map(str::to_owned).collect();
    let services = if hashed.is_empty() { &args.services } else { &hashed };
    let project = project::open_selected_partly(&args.project, services, args.skipped_steps())?;
    // The files are valid Compose files, and some of their services can still be deployed.
    if let Err(error) = cluster::check_size(&project) {
        eprintln!("warning: {error}");
    }
    let shown = match (selected_names(&project, &args.part), args.format) {
        (Some(names), _) => names.into_iter().map(|name| format!("{}\n", escape_line(&name))).collect(),
        _ if args.part.quiet => return Ok(()),
        _ if args.part.hash.is_some() => hashes(&project, &hashed)?,
        (None, ModelFormat::Yaml) if args.part.variables => variable_table(&project),
        (None, ModelFormat::Json) if args.part.variables => variable_json(&project)?,
        (None, ModelFormat::Yaml) => project.print(OutputFormat::Yaml).map_err(to_failure)?,
        (None, ModelFormat::Json) => project.print(OutputFormat::Json).map_err(to_failure)? + "\n",
    };
    match &args.output {
        Some(path) => std::fs::write(path, shown).map_err(|error| {
            Failure::failed(format!("cannot write {}", path.display())).cause(error.to_string())
        }),
        None => Ok(io::stdout().write_all(shown.as_bytes())?),
    }
}

/// Returns a line with the name and hash of each service in `names`, or of all services if the list is empty.
fn hashes(project: &Project, names: &[String]) -> Result<String> {
    let line = |(name, service): (&String, &Node)| Ok(format!("{name} {}\n", project::config_hash(service)?));
    project
        .entries("services")
        .filter(|(name, _)| names.is_empty() || names.contains(name))
        .map(line)
        .collect()
}

fn variable_table(project: &Project) -> String {
    let mut rows = vec![["NAME", "REQUIRED", "DEFAULT VALUE", "ALTERNATE VALUE"].map(str::to_owned)];
    for (name, usage) in project.variable_uses() {
        let cells = [name, usage.is_required.to_string(), usage.default, usage.alternate];
        rows.push(cells.map(|cell| escape_line(&cell).to_string()));
    }
    // Compose's columns are at least 20 characters wide, including a gap of 3.
    let [first, second, third] =
        [0, 1, 2].map(|column| rows.iter().map(|row| row[column].chars().count() + 3).fold(20, usize::max));
    let line = |[name, required, default, alternate]: &[String; 4]| {
        format!("{name:first$}{required:second$}{default:third$}{alternate}\n")
    };
    rows.iter().map(line).collect()
}

fn variable_json(project: &Project) -> Result<String> {
    let entry = |(name, usage): (String, VariableUse)| {
        let VariableUse { is_required, default, alternate } = usage;
        let value = json!({"Name": name, "DefaultValue": default, "PresenceValue": alternate, "Required": is_required});
        (name, value)
    };
    let variables: serde_json::Map<_, _> = project.variable_uses().into_iter().map(entry).collect();
    Ok(serde_json::to_string_pretty(&variables).map_err(io::Error::from)? + "\n")
}

/// Returns the names that a flag such as `--services` selects, or `None` to print the whole project.
fn selected_names(project: &Project, part: &ConfigSectionArgs) -> Option<Vec<String>> {
    let keys = |kind| project.entries(kind).map(|(name, _)| name.clone()).collect();
    let services = || project.entries("services");
    Some(match part {
        ConfigSectionArgs { services: true, .. } => keys("services"),
        ConfigSectionArgs { volumes: true, .. } => keys("volumes"),
        ConfigSectionArgs { networks: true, .. } => keys("networks"),
        ConfigSectionArgs { models: true, .. } => keys("models"),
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
