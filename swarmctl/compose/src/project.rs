//! Loads a project: determines its files, variables and name from the command line and the environment.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use swarm_model::Stack;

use crate::budget::ParseBudget;
use crate::error::Error;
use crate::interpolate::{VariableUse, Variables, find_uses};
use crate::keys::{APPLICATION, SERVICE};
use crate::load::{Loader, SourceFile};
use crate::misplaced_options::MisplacedOption;
use crate::preview::{Preview, PreviewOptions};
use crate::run_mounts::{RunMount, RunMounts};
use crate::value_kind::{OutputFormat, PrintableValue, Scope, SkippedSteps};
use crate::yaml_node::{Map, Node, Value};
use crate::{Files, contradictions, environment, implied_defaults, paths, references};

const OVERRIDE_FILE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

#[derive(Debug, Clone, Default)]
pub struct LoadOptions {
    /// The current directory, as an absolute path.
    pub directory: String,
    /// The environment variables of the process.
    pub variables: Variables,
    /// The values of `--file`. If empty, `COMPOSE_FILE` or Compose's default file names are used.
    pub files: Vec<String>,
    pub project_directory: Option<String>,
    pub project_name: Option<String>,
    pub env_files: Vec<String>,
    pub active_profiles: Vec<String>,
    pub run_mounts: RunMounts,
    /// Loads the project as this preview, which has its own project name.
    pub preview: Option<PreviewOptions>,
    pub skipped: SkippedSteps,
}

#[derive(Debug, Clone)]
pub struct Project {
    pub project_name: String,
    /// Whether the name was set explicitly. Otherwise it is the directory's name, which is often not unique.
    pub has_explicit_name: bool,
    /// The path of the first Compose file.
    pub file: String,
    /// The project directory, against which relative paths were resolved.
    pub directory: String,
    /// The merged Compose model, with every key in its long syntax.
    pub application: Node,
    /// Services of profiles that are not active.
    pub disabled_services: Map,
    /// Services of active profiles that [`Self::select`] or [`Self::skip_dependencies`] removed.
    pub(crate) unselected_services: Map,
    pub active_profiles: Vec<String>,
    pub variables: Variables,
    /// The variables that have neither a value nor a default, and were expanded to empty strings.
    pub unset_variables: BTreeSet<String>,
    pub preview: Option<Preview>,
    /// The mounts that `compose run -v` added to the service that it runs.
    pub run_mounts: Vec<RunMount>,
    /// The names of all secrets in the files, including those that no selected service uses.
    pub declared_secrets: BTreeSet<String>,
    /// The output of commands that replaces the sources of secrets. Only the caller fills this map, never a file.
    pub secret_outputs: BTreeMap<String, Vec<u8>>,
    /// The `x-swarm` options that have no effect in their position in the file.
    pub(crate) misplaced_options: Vec<MisplacedOption>,
    skipped: SkippedSteps,
}

/// Loads a project. Fails if the files cannot be read, or Compose would reject them.
pub fn open(request: &LoadOptions, files: &dyn Files) -> Result<Project, Error> {
    let loader = Loader {
        files,
        directory: request.directory.clone(),
        budget: ParseBudget::default(),
        unset_variables: RefCell::default(),
        misplaced_options: RefCell::default(),
    };
    let found = ProjectInputs::new(request, &loader)?;
    let (budget, skipped) = (&loader.budget, request.skipped);
    let mut scope = Scope { directory: found.directory, variables: found.variables, files, budget, skipped };
    let (name, has_explicit_name) = project_name(request, &found.files, &loader, &scope)?;
    let load_preview = |options| Preview::load(options, &name, &found.files, &loader, &mut scope);
    let mut preview = request.preview.as_ref().map(load_preview).transpose()?;
    let name = preview.as_ref().map_or(name, Preview::stack);
    scope.variables.insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());
    let mut application = loader.load(&found.files, &scope, &[])?;
    implied_defaults::set_name(&mut application, &name);
    if !skipped.normalization {
        implied_defaults::normalise(&mut application, &name)?;
    }
    let run_mounts = request.run_mounts.apply(&mut application, &request.directory, &scope)?;
    if let Some(preview) = &mut preview {
        preview.detach_objects(&mut application);
    }
    let mut project = Project {
        project_name: name,
        // The runs of a CI job deploy one preview from different machines and directories.
        has_explicit_name: has_explicit_name || preview.is_some(),
        preview,
        file: found.files.first().map(|text| text.path.clone()).unwrap_or_default(),
        declared_secrets: application.entries_of("secrets").map(|(name, _)| name.clone()).collect(),
        secret_outputs: BTreeMap::new(),
        application,
        disabled_services: Map::new(),
        unselected_services: Map::new(),
        active_profiles: active_profiles(request, &scope.variables),
        directory: scope.directory,
        variables: scope.variables,
        unset_variables: BTreeSet::new(),
        run_mounts,
        misplaced_options: loader.misplaced_options.take(),
        skipped,
    };
    // The remaining steps need the values of variables.
    if skipped.interpolation {
        return Ok(project);
    }
    project.apply_profiles();
    if !skipped.consistency {
        contradictions::check(&mut project)?;
        references::check(&project)?;
    }
    environment::inline_files(&mut project, &loader, skipped)?;
    project.drop_unused();
    project.unset_variables = loader.unset_variables.into_inner();
    Ok(project)
}

impl Project {
    /// Renders the application like `docker compose config`. No file content can make this fail.
    pub fn print(&self, format: OutputFormat) -> Result<String, Error> {
        let printed =
            PrintableValue { value: &self.application.value, kind: &APPLICATION, format, is_root: true };
        let text = match format {
            OutputFormat::Json => {
                serde_json::to_string_pretty(&printed).map_err(|error| Error::new(error.to_string()))
            }
            OutputFormat::Yaml => {
                let options =
                    serde_saphyr::ser_options! { compact_list_indent: false, folded_wrap_chars: usize::MAX };
                serde_saphyr::to_string_with_options(&printed, options)
                    .map_err(|error| Error::new(error.to_string()))
            }
        }?;
        // The printer escapes every `$`, but unexpanded text is already in the syntax of a Compose file.
        Ok(if self.skipped.interpolation { text.replace("$$", "$") } else { text })
    }

    /// Returns the variables that the files refer to. The project must have been loaded without interpolation.
    pub fn variable_uses(&self) -> BTreeMap<String, VariableUse> {
        let (mut uses, mut pending) = (BTreeMap::new(), vec![&self.application]);
        while let Some(node) = pending.pop() {
            let keys = node.map().into_iter().flat_map(Map::keys).map(String::as_str);
            keys.chain(node.text()).for_each(|text| find_uses(text, &mut uses));
            pending.extend(node.map().into_iter().flat_map(Map::values).chain(node.list()));
        }
        uses
    }

    /// Returns the named entries of a top-level section, e.g. `services` or `volumes`.
    pub fn entries(&self, key: &str) -> impl Iterator<Item = (&String, &Node)> {
        self.application.entries_of(key)
    }
}

/// Returns the JSON that Compose hashes to detect a changed service. It omits the keys that recreate no container.
pub fn hashed_settings(service: &Node) -> Result<String, Error> {
    let mut settings = service.map().cloned().unwrap_or_default();
    settings.retain(|key, _| {
        !["build", "pull_policy", "scale", "depends_on", "profiles"].contains(&key.as_str())
    });
    if let Some(deploy) = settings.get_mut("deploy").and_then(Node::map_mut) {
        deploy.remove("replicas");
    }
    let value = &Value::Map(settings);
    let printed = PrintableValue { value, kind: &SERVICE, format: OutputFormat::Json, is_root: false };
    let json = serde_json::to_string(&printed).map_err(|error| Error::new(error.to_string()))?;
    // Go's encoder escapes the characters of HTML.
    Ok(json.replace("$$", "$").replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026"))
}

/// The project's directory, its Compose files, and the variables for interpolating them.
struct ProjectInputs {
    directory: String,
    variables: Variables,
    files: Vec<SourceFile>,
}

impl ProjectInputs {
    fn new(request: &LoadOptions, loader: &Loader<'_>) -> Result<Self, Error> {
        let resolve = |path: &String| match path.as_str() {
            "-" => path.clone(),
            path => paths::absolute(&request.directory, None, path),
        };
        let chosen = request.project_directory.as_ref().map(resolve);
        let directory = |files: &[String]| {
            let file = files.iter().find(|file| *file != "-").map(|file| paths::parent(file).to_owned());
            chosen.clone().or(file).unwrap_or_else(|| request.directory.clone())
        };
        let mut variables = request.variables.clone();
        let listed = variables.get("COMPOSE_ENV_FILES").map_or("", String::as_str).split(',');
        let mut env_files: Vec<_> = request.env_files.iter().map(resolve).collect();
        if env_files.is_empty() {
            env_files =
                listed.filter(|file| !file.is_empty()).map(|file| resolve(&file.to_owned())).collect();
        }
        variables.entry("PWD".to_owned()).or_insert_with(|| request.directory.clone());
        let read = |files: &[String], variables: &mut Variables| {
            let is_disabled =
                matches!(variables.get("COMPOSE_DISABLE_ENV_FILE").map(String::as_str), Some("1" | "true"));
            let found = match &env_files[..] {
                [] if is_disabled => Vec::new(),
                [] => loader.default_env_file(&directory(files)).into_iter().collect(),
                explicit => explicit.to_vec(),
            };
            loader.read_variables(&found, variables)
        };
        let mut files: Vec<_> = request.files.iter().map(resolve).collect();
        read(&files, &mut variables)?;
        if let Some(listed) =
            variables.get("COMPOSE_FILE").filter(|listed| files.is_empty() && !listed.is_empty())
        {
            let separator = variables.get("COMPOSE_PATH_SEPARATOR").map_or(":", String::as_str);
            files = listed.split(separator).map(|file| resolve(&file.to_owned())).collect();
        }
        if files.is_empty() {
            files = find_compose_files(&directory(&files), loader)?;
        }
        // The project directory may have a different `.env` file than the current directory.
        read(&files, &mut variables)?;
        let texts: Result<_, _> = files.iter().map(|file| loader.read(file)).collect();
        Ok(Self { directory: directory(&files), variables, files: texts? })
    }
}

/// Finds the Compose file and its override file in `directory`, or in the nearest ancestor that has a Compose file.
fn find_compose_files(directory: &str, loader: &Loader<'_>) -> Result<Vec<String>, Error> {
    let mut place = directory;
    loop {
        let find = |names: [&str; 4]| {
            let paths = names.into_iter().map(|name| paths::clean(&format!("{place}/{name}")));
            let exists = |path: &String| match loader.files.read(path) {
                Ok(_) => true,
                Err(error) => error.kind() != std::io::ErrorKind::NotFound,
            };
            paths.into_iter().find(exists)
        };
        if let Some(file) = find(Stack::COMPOSE_FILES) {
            return Ok([Some(file), find(OVERRIDE_FILE_NAMES)].into_iter().flatten().collect());
        }
        if place == "/" {
            let reason =
                format!("{} not found in {directory} or any parent directory", Stack::COMPOSE_FILES[0]);
            return Err(Error::new(reason).advice("change to the project directory, or pass -f FILE"));
        }
        place = paths::parent(place);
    }
}

/// Returns the project name, and whether it was set explicitly.
fn project_name(
    request: &LoadOptions,
    texts: &[SourceFile],
    loader: &Loader<'_>,
    scope: &Scope<'_>,
) -> Result<(String, bool), Error> {
    let from_variable = scope.variables.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty());
    if let Some(explicit) = request.project_name.as_ref().or(from_variable) {
        let advice = "use lowercase letters, digits, dashes and underscores, starting with a letter or digit";
        let is_valid = !explicit.is_empty() && sanitize_name(explicit) == *explicit;
        return if is_valid {
            Ok((explicit.clone(), true))
        } else {
            Err(Error::new(format!("invalid project name {explicit:?}")).advice(advice))
        };
    }
    let mut named = None;
    for text in texts {
        for document in loader.raw_documents(text)? {
            named = document.get("name").cloned().filter(|name| name.text() != Some("")).or(named);
        }
    }
    if let Some(name) = &mut named {
        loader.interpolate(name, scope)?;
    }
    let named = named.and_then(|name| name.scalar_text());
    let name = sanitize_name(named.as_deref().unwrap_or_else(|| paths::base_name(&scope.directory)));
    if name.is_empty() {
        return Err(Error::new("cannot derive a valid project name from the Compose file or its directory")
            .advice("set `name:` in the Compose file, or pass --project-name NAME"));
    }
    Ok((name, named.is_some()))
}

fn sanitize_name(name: &str) -> String {
    let lower = name.to_lowercase();
    let plain: String = lower
        .chars()
        .filter(|part| part.is_ascii_lowercase() || part.is_ascii_digit() || "_-".contains(*part))
        .collect();
    plain.trim_start_matches(['_', '-']).to_owned()
}

fn active_profiles(request: &LoadOptions, variables: &Variables) -> Vec<String> {
    if !request.active_profiles.is_empty() {
        return request.active_profiles.clone();
    }
    let listed = variables.get("COMPOSE_PROFILES").map_or("", String::as_str);
    listed.split(',').map(str::trim).filter(|profile| !profile.is_empty()).map(str::to_owned).collect()
}

impl Value {
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }
}
