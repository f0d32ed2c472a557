//! Merges Compose files and resolves `include` and `extends`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use crate::Files;
use crate::budget::ParseBudget;
use crate::error::Error;
use crate::interpolate::{Interpolator, Variables};
use crate::keys::{APPLICATION, SERVICE};
use crate::misplaced_options::{self, MisplacedOption};
use crate::value_kind::{Kind, Scope};
use crate::yaml_node::{Map, MergeMode, Node, Value, apply_resets};
use crate::{dotenv, paths, yaml};

const MAX_INCLUDE_EXTENDS_DEPTH: usize = 50;
/// The top-level sections that are imported from an included file.
const IMPORTED_SECTIONS: [&str; 6] = ["services", "volumes", "networks", "secrets", "configs", "models"];

pub struct SourceFile {
    /// The file's absolute path.
    pub path: String,
    pub text: String,
}

pub struct Loader<'a> {
    pub files: &'a dyn Files,
    /// The current directory. Messages show the files below it with relative paths.
    pub directory: String,
    pub budget: ParseBudget,
    /// The variables that were referenced but have neither a value nor a default.
    pub unset_variables: RefCell<BTreeSet<String>>,
    pub misplaced_options: RefCell<Vec<MisplacedOption>>,
}

/// The services of one file, before validation and before `extends` is resolved.
struct RawServices<'a> {
    path: &'a str,
    services: &'a Map,
    scope: &'a Scope<'a>,
}

impl<'a> Loader<'a> {
    pub fn read(&self, path: &str) -> Result<SourceFile, Error> {
        self.budget.charge_file()?;
        let text = self.files.read(path).map_err(|error| self.read_error(path, &error))?;
        Ok(SourceFile { path: path.to_owned(), text })
    }

    /// Returns `None` if the file does not exist. Any other failure is an error.
    pub fn read_optional(&self, path: &str) -> Result<Option<SourceFile>, Error> {
        match self.files.read(path) {
            Ok(text) => self.budget.charge_file().map(|()| Some(SourceFile { path: path.to_owned(), text })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.read_error(path, &error)),
        }
    }

    fn read_error(&self, path: &str, error: &io::Error) -> Error {
        let missing = error.kind() == io::ErrorKind::NotFound;
        let cause = if missing { "file not found".to_owned() } else { error.to_string() };
        Error::new(format!("cannot read {}: {cause}", self.display_path(path)))
    }

    pub fn display_path<'p>(&self, path: &'p str) -> &'p str {
        path.strip_prefix(&self.directory).and_then(|below| below.strip_prefix('/')).unwrap_or(path)
    }

    /// Adds the variables from the environment files at `paths`. Variables that are already set keep their values.
    pub fn read_variables(&self, paths: &[String], variables: &mut Variables) -> Result<(), Error> {
        let mut added = Variables::new();
        for path in paths {
            let file = self.read(path)?;
            let lookup = |name: &str| variables.get(name).cloned();
            dotenv::read(self.display_path(path), &file.text, &lookup, &self.budget, &mut added)?;
        }
        for (name, value) in added {
            variables.entry(name).or_insert(value);
        }
        Ok(())
    }

    /// Merges all files into one Compose model. Later files extend or override earlier files.
    pub fn load(&self, files: &[SourceFile], scope: &Scope<'a>, including: &[&str]) -> Result<Node, Error> {
        let mut merged: Option<Node> = None;
        for file in files {
            for document in self.parse_documents(file, scope)? {
                let read = self.read_application(&file.path, document, scope, including)?;
                merged = Some(match merged {
                    Some(merged) => APPLICATION.merge(merged, read)?,
                    None => read,
                });
            }
        }
        let mut merged = merged.ok_or_else(|| {
            let names: Vec<_> = files.iter().map(|file| self.display_path(&file.path)).collect();
            Error::new(format!("empty Compose file: {}", names.join(", ")))
                .advice("define at least one service under `services:`")
        })?;
        apply_resets(&mut merged);
        set_default_contexts(&mut merged, &scope.model_path("."));
        Ok(merged)
    }

    /// Parses the file's YAML documents and expands their variables.
    fn parse_documents(&self, file: &SourceFile, scope: &Scope<'_>) -> Result<Vec<Node>, Error> {
        let mut documents = self.raw_documents(file)?;
        if !scope.skipped.interpolation {
            documents.iter_mut().try_for_each(|document| self.interpolate(document, scope))?;
        }
        documents
            .iter()
            .for_each(|document| misplaced_options::find(document, &mut self.misplaced_options.borrow_mut()));
        Ok(documents)
    }

    pub fn raw_documents(&self, file: &SourceFile) -> Result<Vec<Node>, Error> {
        yaml::documents(&file.text, &Arc::from(self.display_path(&file.path)), &self.budget)
    }

    pub fn interpolate(&self, node: &mut Node, scope: &Scope<'_>) -> Result<(), Error> {
        let lookup = |name: &str| scope.variables.get(name).cloned();
        let unset = |name: &str| {
            self.unset_variables.borrow_mut().insert(name.to_owned());
        };
        interpolate_node(node, &Interpolator { lookup: &lookup, on_unset: &unset, budget: &self.budget })
    }

    fn read_application(
        &self,
        path: &str,
        mut document: Node,
        scope: &Scope<'a>,
        including: &[&str],
    ) -> Result<Node, Error> {
        let services = document.map_mut().and_then(|map| map.remove("services"));
        let mut application = APPLICATION.read(document, scope)?;
        let Some(map) = application.map_mut() else { return Ok(application) };
        if let Some(services) = services {
            let services =
                self.read_services(path, services, scope).map_err(|error| error.under_key("services"))?;
            map.insert("services".to_owned(), services);
        }
        if let Some(includes) = map.remove("include") {
            if including.contains(&path) {
                let chain: Vec<_> =
                    including.iter().chain([&path]).map(|path| self.display_path(path)).collect();
                return Err(includes
                    .error(format!("forms a cycle: {}", chain.join(" includes ")))
                    .under_key("include"));
            }
            if including.len() == MAX_INCLUDE_EXTENDS_DEPTH {
                return Err(chain_length_error(&includes).under_key("include"));
            }
            let including = [including, &[path]].concat();
            for include in includes.list() {
                let included = self.load_include(include, scope, &including)?;
                import(map, included, include)?;
            }
        }
        Ok(application)
    }

    fn read_services(&self, path: &str, services: Node, scope: &Scope<'_>) -> Result<Node, Error> {
        const NAMES: Kind = Kind::Table(&Kind::Any);
        let mut services = NAMES.read(services, scope)?;
        let Some(map) = services.map() else { return Ok(services) };
        let source = RawServices { path, services: map, scope };
        let mut read = Map::new();
        for name in map.keys() {
            read.insert(name.clone(), self.read_service(&source, name, &mut Vec::new())?);
        }
        services.value = Value::Map(read);
        Ok(services)
    }

    /// Applies `extends`. `chain` holds the file and name of each service that led here, to detect cycles.
    fn read_service(
        &self,
        source: &RawServices<'_>,
        name: &str,
        chain: &mut Vec<(String, String)>,
    ) -> Result<Node, Error> {
        let node = source.services.get(name).cloned();
        let node = node.ok_or_else(|| {
            Error::new(format!(
                "has an `extends` key that refers to the service {name:?}, which is not defined in {}",
                self.display_path(source.path)
            ))
        })?;
        let within = |error: Error| error.under_key(name);
        let mut service = SERVICE.read(node, source.scope).map_err(within)?;
        let Some(extends) = service.map_mut().and_then(|map| map.remove("extends")) else {
            return Ok(service);
        };
        let link = (source.path.to_owned(), name.to_owned());
        if chain.contains(&link) {
            let chain: Vec<_> = chain.iter().chain([&link]).map(|(_, name)| name.as_str()).collect();
            return Err(extends
                .error(format!("forms a cycle: {}", chain.join(" extends ")))
                .under_key("extends")
                .under_key(name));
        }
        if chain.len() == MAX_INCLUDE_EXTENDS_DEPTH {
            return Err(chain_length_error(&extends).under_key("extends").under_key(name));
        }
        chain.push(link);
        let mut base =
            self.read_base_service(source, &extends, chain).map_err(|error| error.at(&extends.position))?;
        chain.pop();
        apply_resets(&mut base);
        SERVICE.merge(base, service).map_err(within)
    }

    fn read_base_service(
        &self,
        source: &RawServices<'_>,
        extends: &Node,
        chain: &mut Vec<(String, String)>,
    ) -> Result<Node, Error> {
        let name = extends.text_of("service");
        if extends.get("file").is_none() {
            return self.read_service(source, name, chain);
        }
        let path = local_path(source.scope, extends.text_of("file"))?;
        let scope = source.scope.in_directory(paths::parent(&path).to_owned());
        let documents = self.parse_documents(&self.read(&path)?, &scope)?;
        let services = documents.iter().find_map(|document| document.get("services")?.map());
        let services = services.ok_or_else(|| {
            Error::new(format!(
                "has an `extends` key that refers to {}, which defines no services",
                self.display_path(&path)
            ))
        })?;
        self.read_service(&RawServices { path: &path, services, scope: &scope }, name, chain)
    }

    fn load_include(&self, include: &Node, scope: &Scope<'a>, including: &[&str]) -> Result<Node, Error> {
        let at = |error: Error| error.at(&include.position);
        let files: Result<Vec<_>, _> =
            include.texts_of("path").map(|path| self.read(&local_path(scope, path)?)).collect();
        let files = files.map_err(at)?;
        let first = files.first().map_or(".", |file| file.path.as_str());
        let directory = match include.text_of("project_directory") {
            "" => paths::parent(first).to_owned(),
            directory => scope.resolve_path(directory),
        };
        let mut env_files: Vec<_> =
            include.texts_of("env_file").map(|path| scope.resolve_path(path)).collect();
        if env_files.is_empty() {
            env_files.extend(self.default_env_file(&directory));
        }
        let mut scope = scope.in_directory(directory);
        self.read_variables(&env_files, &mut scope.variables).map_err(at)?;
        self.load(&files, &scope, including)
    }

    /// The path of a directory's `.env` file, if the file exists. An unreadable file counts, so that reading it fails.
    /// Like Compose, this ignores a directory named `.env`, which is usually a Python virtual environment.
    pub fn default_env_file(&self, directory: &str) -> Option<String> {
        use io::ErrorKind::{IsADirectory, NotADirectory, NotFound};
        let path = paths::clean(&format!("{directory}/.env"));
        match self.files.read(&path).map_err(|error| error.kind()) {
            Err(NotFound | NotADirectory | IsADirectory) => None,
            Ok(_) | Err(_) => Some(path),
        }
    }
}

fn interpolate_node(node: &mut Node, interpolator: &Interpolator<'_>) -> Result<(), Error> {
    match &mut node.value {
        Value::Text(text) if text.contains('$') => {
            *text = interpolator.expand(text).map_err(|error| error.at(&node.position))?;
        }
        Value::List(list) => list.iter_mut().try_for_each(|node| interpolate_node(node, interpolator))?,
        Value::Map(map) => {
            for (key, node) in map {
                interpolate_node(node, interpolator).map_err(|error| error.under_key(key))?;
            }
        }
        _ => {}
    }
    Ok(())
}

fn chain_length_error(link: &Node) -> Error {
    link.error(format!("is nested more than {MAX_INCLUDE_EXTENDS_DEPTH} levels deep"))
        .advice("use fewer levels of `extends` or `include`")
}

/// Resolves `path`. Remote files, which Compose would download, are rejected.
fn local_path(scope: &Scope<'_>, path: &str) -> Result<String, Error> {
    if path.contains("://") || path.starts_with("git@") {
        let error = Error::new(format!("{path} is a remote file, which is not supported"));
        return Err(error.advice("download the file and use its local path"));
    }
    Ok(scope.resolve_path(path))
}

/// Sets the build context to the project directory for every build that has no context.
fn set_default_contexts(application: &mut Node, directory: &str) {
    let services = application.map_mut().and_then(|map| map.get_mut("services")).and_then(Node::map_mut);
    let maps = services.into_iter().flat_map(Map::values_mut).filter_map(Node::map_mut);
    for build in maps.filter_map(|service| service.get_mut("build")) {
        let place = build.position.clone();
        if let Some(map) = build.map_mut() {
            map.entry("context".to_owned()).or_insert_with(|| Node::new(Value::text(directory), &place));
        }
    }
}

/// Copies the included definitions into `map`. An existing definition with the same name must be identical.
fn import(map: &mut Map, mut included: Node, include: &Node) -> Result<(), Error> {
    if let Some(default) = crate::selection::backup_settings(&included) {
        let error = default.error("is not supported at the top level of an included file");
        let error = error.advice("move it to the including file, or under each volume");
        return Err(error.under_key("backup").under_key("x-swarm"));
    }
    if let Some(storage) = included.get("x-swarm").and_then(|it| it.get("storage")) {
        let error =
            storage.error("is not supported in an included file").advice("move it to the including file");
        return Err(error.under_key("storage").under_key("x-swarm"));
    }
    for kind in IMPORTED_SECTIONS {
        let Some(Value::Map(found)) =
            included.map_mut().and_then(|map| map.remove(kind)).map(|node| node.value)
        else {
            continue;
        };
        let target = map
            .entry(kind.to_owned())
            .or_insert_with(|| Node::new(Value::Map(Map::new()), &include.position));
        let Some(target) = target.map_mut() else { continue };
        for (name, node) in found {
            if let Some(existing) = target
                .get(&name)
                .filter(|existing| **existing != node || existing.merge_mode != MergeMode::Merge)
            {
                let error =
                    existing.error(format!("is also defined in the included file {}", node.position.file));
                return Err(error.under_key(&name).under_key(kind).advice(
                    "rename one of them, or put the override in a separate file and pass that file \
                     with another -f",
                ));
            }
            target.insert(name, node);
        }
    }
    Ok(())
}
