//! Loads the environment variables and labels that services read from files.

use crate::error::Error;
use crate::interpolate::Variables;
use crate::load::{Loader, SourceFile};
use crate::project::Project;
use crate::value_kind::SkippedSteps;
use crate::yaml_node::{Map, Node, Value};
use crate::{dotenv, paths, raw_env_file};

/// Replaces each service's `env_file` and `label_file` keys with the contents of the files.
pub fn inline_files(project: &mut Project, loader: &Loader<'_>, skipped: SkippedSteps) -> Result<(), Error> {
    let (variables, directory) = (std::mem::take(&mut project.variables), project.directory.clone());
    // The paths are still relative if path resolution was skipped.
    let resolve = |path: &str| paths::absolute(&directory, variables.get("HOME").map(String::as_str), path);
    let mut added = Ok(());
    for (name, service) in project.services_mut().into_iter().flatten() {
        if !skipped.env_files {
            added = inline_env_files(service, &variables, loader, resolve);
        }
        added = added.and_then(|()| inline_label_files(service, loader, resolve));
        if let Err(error) = added {
            added = Err(error.under_key(name).under_key("services"));
            break;
        }
    }
    project.variables = variables;
    added
}

fn inline_env_files(
    service: &mut Node,
    variables: &Variables,
    loader: &Loader<'_>,
    resolve: impl Fn(&str) -> String,
) -> Result<(), Error> {
    let Some(files) = service.map_mut().and_then(|map| map.remove("env_file")) else { return Ok(()) };
    let mut read = Variables::new();
    for file in files.list() {
        let path = &resolve(file.text_of("path"));
        let at = |error: Error| error.at(&file.position).under_key("env_file");
        let found =
            if file.is_true("required") { loader.read(path).map(Some) } else { loader.read_optional(path) };
        let Some(SourceFile { text, .. }) = found.map_err(at)? else { continue };
        let explicit = service.get("environment");
        let lookup = |name: &str| {
            variables.get(name).map(String::as_str).or_else(|| explicit?.get(name)?.text()).map(str::to_owned)
        };
        match file.text_of("format") {
            "" => dotenv::read(loader.display_path(path), &text, &lookup, &loader.budget, &mut read)
                .map_err(at)?,
            "raw" => read.extend(raw_env_file::parse(loader.display_path(path), &text, &lookup).map_err(at)?),
            format => {
                return Err(at(Error::new(format!("has the unsupported env file format {format:?}"))
                    .advice("remove `format`, or use `format: raw`")));
            }
        }
    }
    merge_defaults(service, "environment", read);
    Ok(())
}

fn inline_label_files(
    service: &mut Node,
    loader: &Loader<'_>,
    resolve: impl Fn(&str) -> String,
) -> Result<(), Error> {
    let Some(files) = service.map_mut().and_then(|map| map.remove("label_file")) else { return Ok(()) };
    let mut read = Variables::new();
    for file in files.list() {
        let path = &resolve(file.text().unwrap_or_default());
        let at = |error: Error| error.at(&file.position).under_key("label_file");
        let text = loader.read(path).map_err(at)?.text;
        dotenv::read(loader.display_path(path), &text, &|_| None, &loader.budget, &mut read).map_err(at)?;
    }
    merge_defaults(service, "labels", read);
    Ok(())
}

/// Adds `variables` under `key`. Values that the service sets directly take precedence.
fn merge_defaults(service: &mut Node, key: &str, variables: Variables) {
    let place = service.position.clone();
    let Some(map) = service.map_mut() else { return };
    let explicit = map.entry(key.to_owned()).or_insert_with(|| Node::new(Value::Map(Map::new()), &place));
    let Some(explicit) = explicit.map_mut() else { return };
    for (name, value) in variables {
        explicit.entry(name).or_insert_with(|| Node::new(Value::text(value), &place));
    }
}
