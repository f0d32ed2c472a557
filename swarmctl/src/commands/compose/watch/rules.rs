//! Reads the `develop.watch` rules, and decides what a set of changed paths means for each service.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use swarm_build::Ignore;
use swarm_compose::{Node, Project};
use swarm_proto::v1;

use crate::deploy::project::to_failure;
use crate::failure::{Failure, Result};
use crate::image_build::context::read_dockerignore;

/// Git's directory and the temporary files of editors, which Compose also ignores.
const ALWAYS_IGNORED: &str = "**/.git\n**/.idea\n**/*___jb_old___\n**/*___jb_tmp___\n**/.#*\n**/#*#\n**/*~\n**/4913\n\
    **/.*.sw[nopx]\n**/.*.kate-swp\n**/*-go-tmp-umask";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Sync,
    SyncRestart,
    SyncExec,
    Restart,
    Rebuild,
}

impl Action {
    pub fn syncs(self) -> bool {
        matches!(self, Self::Sync | Self::SyncRestart | Self::SyncExec)
    }

    pub fn restarts(self) -> bool {
        matches!(self, Self::SyncRestart | Self::Restart)
    }
}

#[derive(Debug)]
pub struct Rule {
    /// The service's name in the Compose files.
    pub service: String,
    /// The watched file or directory. It is absolute and has no symbolic links.
    pub path: PathBuf,
    pub action: Action,
    /// The absolute path in the container that corresponds to `path`.
    target: PathBuf,
    include: Option<Ignore>,
    /// Lists of ignored paths, each with the directory that its patterns are relative to.
    ignored: Vec<(PathBuf, Ignore)>,
    /// The sources of the service's bind mounts. A copy could overwrite its own source there, and cause another change.
    mounted: Vec<PathBuf>,
    /// The targets of the service's mounts. A removal that includes one would delete data.
    mount_targets: Vec<PathBuf>,
    syncs_initially: bool,
    command: Option<v1::ExecCommand>,
}

/// The actions for one service. A rebuild replaces all others.
#[derive(Debug, Default, PartialEq)]
pub struct Steps<'a> {
    pub rebuilds: bool,
    /// The local path for each path in the container.
    pub copies: BTreeMap<PathBuf, PathBuf>,
    pub removals: BTreeSet<PathBuf>,
    pub restarts: bool,
    pub commands: Vec<&'a v1::ExecCommand>,
}

/// Returns the rules of `services`, or of all services if the list is empty. Fails if there are none.
pub fn read(project: &Project, services: &[String]) -> Result<Vec<Rule>> {
    let mut rules = Vec::new();
    for (name, service) in
        project.entries("services").filter(|(name, _)| services.is_empty() || services.contains(name))
    {
        for node in
            service.get("develop").and_then(|develop| develop.get("watch")).map_or(&[][..], Node::list)
        {
            let rule = Rule::read(name, service, node)?;
            if rule.action.syncs() && rule.is_mounted(&rule.path) {
                eprintln!(
                    "warning: {} is not synced to {name}, because the service mounts that path",
                    rule.path.display()
                );
            }
            rules.push(rule);
        }
    }
    if rules.is_empty() {
        return Err(Failure::failed("none of the selected services has a develop.watch rule")
            .hint("add a rule to a service, e.g. develop: {watch: [{path: ./src, action: rebuild}]}"));
    }
    Ok(rules)
}

impl Rule {
    fn read(name: &str, service: &Node, node: &Node) -> Result<Self> {
        let invalid = |reason: &str| {
            to_failure(node.error(reason).under_key("develop.watch").under_key(name).under_key("services"))
        };
        let action = match node.text_of("action") {
            "sync" => Action::Sync,
            "sync+restart" => Action::SyncRestart,
            "sync+exec" => Action::SyncExec,
            "restart" => Action::Restart,
            _ if service.get("build").is_none() => {
                return Err(invalid("has the action rebuild, but the service has no build key"));
            }
            _ => Action::Rebuild,
        };
        let command =
            node.get("exec").map(read_command).filter(|it| action == Action::SyncExec && !it.args.is_empty());
        if action == Action::SyncExec && command.is_none() {
            return Err(invalid("has the action sync+exec, but no exec.command"));
        }
        let patterns = |key: &str| {
            Ignore::from_patterns(&node.texts_of(key).map(str::to_owned).collect::<Vec<_>>())
                .map_err(|error| invalid(&format!("has an invalid {key} pattern: {}", error.reason)))
        };
        let path = PathBuf::from(node.text_of("path"));
        let always = Ignore::parse(ALWAYS_IGNORED).expect("the patterns are valid");
        let mut ignored = vec![(path.clone(), patterns("ignore")?), (path.clone(), always)];
        let context = service.get("build").map(|build| real_path(build.text_of("context")));
        // A rule for a single file, e.g. a Dockerfile, applies even if the build context excludes the file.
        if let Some(context) = context.filter(|context| context.is_dir() && !path.is_file()) {
            ignored.push((context.clone(), read_dockerignore(&context)?));
        }
        let mounts = service.get("volumes").map_or(&[][..], Node::list);
        let binds = mounts.iter().filter(|it| it.text_of("type") == "bind");
        Ok(Self {
            service: name.to_owned(),
            path,
            action,
            target: Path::new("/").join(node.text_of("target")),
            include: node.texts_of("include").next().map(|_| patterns("include")).transpose()?,
            ignored,
            mounted: binds.map(|mount| real_path(mount.text_of("source"))).collect(),
            mount_targets: mounts.iter().map(|mount| PathBuf::from(mount.text_of("target"))).collect(),
            syncs_initially: action.syncs() && node.is_true("initial_sync"),
            command,
        })
    }

    /// Whether the rule can apply to `path` or to something below it.
    pub fn may_cover(&self, path: &Path) -> bool {
        let is_pruned = |(base, ignore): &(PathBuf, Ignore)| {
            relative(path, base).is_some_and(|it| ignore.excludes(&it) && !ignore.may_include_below(&it))
        };
        path.starts_with(&self.path) && !self.ignored.iter().any(is_pruned)
    }

    fn covers(&self, path: &Path) -> bool {
        let matches =
            |base: &Path, patterns: &Ignore| relative(path, base).is_some_and(|it| patterns.excludes(&it));
        !self.ignored.iter().any(|(base, ignore)| matches(base, ignore))
            && self.include.as_ref().is_none_or(|include| matches(&self.path, include))
    }

    fn is_mounted(&self, path: &Path) -> bool {
        self.mounted.iter().any(|source| path.starts_with(source))
    }

    /// Returns the covered files, empty directories and missing paths at or below the `changed` paths.
    fn affected_paths(&self, mut changed: Vec<PathBuf>) -> BTreeSet<PathBuf> {
        let (mut seen, mut affected) = (BTreeSet::new(), BTreeSet::new());
        while let Some(path) = changed.pop() {
            if !self.may_cover(&path) || !seen.insert(path.clone()) {
                continue;
            }
            let count = changed.len();
            if let Some(Ok(entries)) = (!path.is_symlink()).then(|| path.read_dir()) {
                changed.extend(entries.flatten().map(|entry| entry.path()));
            }
            if changed.len() == count && self.covers(&path) {
                affected.insert(path);
            }
        }
        affected
    }

    fn add_transfers(&self, paths: BTreeSet<PathBuf>, steps: &mut Steps<'_>) {
        for path in paths.into_iter().filter(|path| !self.is_mounted(path)) {
            let below = path.strip_prefix(&self.path).into_iter().flat_map(Path::components);
            let target: PathBuf = self.target.components().chain(below).collect();
            match path.symlink_metadata().map_err(|error| error.kind()) {
                _ if target.parent().is_none() => {}
                Err(_) if self.mount_targets.iter().any(|mount| mount.starts_with(&target)) => {}
                Err(ErrorKind::NotFound | ErrorKind::NotADirectory) => drop(steps.removals.insert(target)),
                Ok(_) | Err(_) => drop(steps.copies.insert(target, path)),
            }
        }
    }
}

/// Returns the steps for each service whose rules cover a changed path.
pub fn plan<'a>(rules: &'a [Rule], changed: &BTreeSet<PathBuf>) -> BTreeMap<&'a str, Steps<'a>> {
    let mut plan: BTreeMap<&str, Steps<'_>> = BTreeMap::new();
    for rule in rules {
        let paths = rule.affected_paths(changed.iter().cloned().collect());
        if paths.is_empty() {
            continue;
        }
        let steps = plan.entry(&rule.service).or_default();
        steps.rebuilds |= rule.action == Action::Rebuild;
        steps.restarts |= rule.action.restarts();
        steps.commands.extend(&rule.command);
        if rule.action.syncs() {
            rule.add_transfers(paths, steps);
        }
    }
    plan
}

/// Returns the copies for the rules with `initial_sync`. As in Compose, they cause no restart and run no command.
pub fn plan_initial_sync(rules: &[Rule]) -> BTreeMap<&str, Steps<'_>> {
    let mut plan: BTreeMap<&str, Steps<'_>> = BTreeMap::new();
    for rule in rules.iter().filter(|rule| rule.syncs_initially && rule.path.exists()) {
        rule.add_transfers(
            rule.affected_paths(vec![rule.path.clone()]),
            plan.entry(&rule.service).or_default(),
        );
    }
    plan
}

fn read_command(hook: &Node) -> v1::ExecCommand {
    let variable = |(name, value): (&String, &Node)| Some(format!("{name}={}", value.text()?));
    v1::ExecCommand {
        args: hook.texts_of("command").map(str::to_owned).collect(),
        env: hook.entries_of("environment").filter_map(variable).collect(),
        user: hook.text_of("user").to_owned(),
        workdir: hook.text_of("working_dir").to_owned(),
        ..Default::default()
    }
}

fn real_path(path: &str) -> PathBuf {
    Path::new(path).canonicalize().unwrap_or_else(|_| path.into())
}

/// Returns `path` relative to `base`, or `None` unless the path is strictly below the base.
fn relative(path: &Path, base: &Path) -> Option<String> {
    Some(path.strip_prefix(base).ok()?.to_string_lossy().into_owned()).filter(|it| !it.is_empty())
}
