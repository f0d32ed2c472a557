//! `x-swarm.backup`: the backup schedule of a volume, and the default for all volumes of the stack.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{BackupCommand, BackupLocation, BackupSchedule, Command, check_age_recipients, units};

use super::Stack;
use super::shared_objects::SharedObjects;
use crate::error::Error;
use crate::project::Project;
use crate::selection::{backup_settings, named_volumes};
use crate::yaml_node::{Map, Node, Value};

const KEYS: [&str; 10] = [
    "to",
    "every",
    "keep",
    "keep_daily",
    "keep_weekly",
    "encrypt_to",
    "endpoint",
    "region",
    "secret",
    "pre_backup",
];
const S3_KEYS: [&str; 3] = ["endpoint", "region", "secret"];

/// The schedules that the Compose files declare.
#[derive(Debug, Clone, Default)]
pub struct DeclaredBackups {
    default: Option<BackupSchedule>,
    /// The volumes that override the default, by their names in the cluster. `None` turns backups off.
    overrides: BTreeMap<String, Option<BackupSchedule>>,
}

impl DeclaredBackups {
    /// Returns the names of the secrets that hold S3 credentials.
    pub(super) fn secrets(&self) -> impl Iterator<Item = &str> {
        self.default.iter().chain(self.overrides.values().flatten()).filter_map(|it| it.location.secret())
    }
}

impl Stack {
    /// Whether each node has its own copy of the volume, because only global services mount it.
    pub fn is_per_node(&self, volume: &str) -> bool {
        let specs = self.services.values().map(|member| &member.spec);
        let mut users = specs.filter(|it| it.task.container.volumes().any(|name| name == volume)).peekable();
        users.peek().is_some() && users.all(|spec| spec.mode.is_global())
    }

    /// Returns the backup schedules by volume name. The default does not apply to per-node volumes.
    pub fn backup_schedules(&self) -> impl Iterator<Item = (&String, &BackupSchedule)> {
        self.volumes.keys().filter_map(|name| match self.backups.overrides.get(name) {
            Some(own) => Some((name, own.as_ref()?)),
            None => Some((name, self.backups.default.as_ref().filter(|_| !self.is_per_node(name))?)),
        })
    }
}

/// Reads all schedules. The services of `stack` must already be translated.
pub fn read(project: &Project, shared: &SharedObjects, stack: &Stack) -> Result<DeclaredBackups, Error> {
    let within = |error: Error| error.under_key("backup").under_key("x-swarm");
    let reader = ScheduleReader { project, shared };
    let mut backups = DeclaredBackups::default();
    let mut defaults = Map::new();
    if let Some(node) = backup_settings(&project.application)
        && let Some(settings) = merge(&defaults, node).map_err(within)?
    {
        backups.default = Some(reader.schedule(&settings, node).map_err(within)?);
        defaults = settings;
    }
    for (key, volume) in project.entries("volumes") {
        let within = |error: Error| within(error).under_key(key).under_key("volumes");
        let (name, own) = (volume.text_of("name"), backup_settings(volume));
        if name.contains("{{")
            && !volume.is_true("external")
            && own.map_or(backups.default.is_some(), |it| !matches!(merge(&defaults, it), Ok(None)))
        {
            let error = own.unwrap_or(volume).error("is not supported for a volume whose name is a template");
            return Err(within(
                error.advice(
                    "set `x-swarm: {backup: false}` on the volume; see swarmctl volume backup --help",
                ),
            ));
        }
        let obstacle = if !stack.volumes.contains_key(name) {
            Some("an external, NFS or bind volume")
        } else {
            stack.is_per_node(name).then_some("a per-node volume, which only global services mount")
        };
        let (node, settings) = match own {
            Some(node) => (node, merge(&defaults, node).map_err(within)?),
            None => (volume, (backups.default.is_some() && obstacle.is_none()).then(|| defaults.clone())),
        };
        if let (Some(kind), Some(_)) = (obstacle, &settings) {
            let error = node.error(format!("is not supported for {kind}"));
            return Err(within(error.advice("remove `backup`; see swarmctl volume backup --help")));
        }
        let schedule = settings.map(|settings| reader.volume_schedule(key, &settings, node));
        backups.overrides.insert(name.to_owned(), schedule.transpose().map_err(within)?);
    }
    Ok(backups)
}

/// Applies the settings in `node` to `defaults`. Returns `None` if `node` turns backups off.
fn merge(defaults: &Map, node: &Node) -> Result<Option<Map>, Error> {
    let own = match (node.scalar_text().as_deref(), node.map()) {
        (Some("false"), _) => return Ok(None),
        (Some("true"), _) => return Ok(Some(defaults.clone())),
        (_, Some(own)) => own,
        (_, None) => {
            let error = node.error(format!("must be a mapping or false, but is {}", node.describe()));
            return Err(error.advice("use e.g. {to: /mnt/nas/backups, every: 6h}"));
        }
    };
    if let Some((key, value)) = own.iter().find(|(key, _)| !KEYS.contains(&key.as_str())) {
        let error = value.error("is an unknown key").advice(format!("valid keys: {}", KEYS.join(", ")));
        return Err(error.under_key(key));
    }
    let mut settings = defaults.clone();
    if node.text_of("to").starts_with('/') {
        settings.retain(|key, _| !S3_KEYS.contains(&key.as_str()));
    }
    settings.extend(own.clone());
    Ok(Some(settings))
}

struct ScheduleReader<'a> {
    project: &'a Project,
    shared: &'a SharedObjects,
}

impl ScheduleReader<'_> {
    /// Reads the schedule of the volume `key`, and checks that one service is chosen to run its command.
    fn volume_schedule(&self, key: &str, settings: &Map, node: &Node) -> Result<BackupSchedule, Error> {
        let mut schedule = self.schedule(settings, node)?;
        let Some(BackupCommand { service, .. }) = &mut schedule.pre_command else { return Ok(schedule) };
        let Project { disabled_services, unselected_services, .. } = self.project;
        let all = self.project.entries("services").chain(unselected_services).chain(disabled_services);
        let users: Vec<_> = all.filter(|(_, it)| named_volumes(it).any(|(name, _)| name == key)).collect();
        let names: Vec<&str> = users.iter().map(|(name, _)| name.as_str()).collect();
        let full_name = |name: &str| format!("{}_{name}", self.shared.project);
        let error = |reason: &str| {
            let advice = format!("use {{command: …, service: NAME}} with one of: {}", names.join(", "));
            let error = settings.get("pre_backup").unwrap_or(node).error(reason);
            Err(error.advice(advice).under_key("pre_backup"))
        };
        match (&*service, &users[..]) {
            (Some(chosen), _) if names.iter().any(|name| full_name(name) == *chosen) => {}
            (Some(_), _) => return error("names a service that does not mount the volume"),
            // The jobs for `pre_start` steps mount the volume too.
            (None, [(name, only)]) if only.get("pre_start").is_some() => *service = Some(full_name(name)),
            (None, [] | [_]) => {}
            (None, _) => return error("names no service, but several services mount the volume"),
        }
        Ok(schedule)
    }

    fn schedule(&self, settings: &Map, node: &Node) -> Result<BackupSchedule, Error> {
        let missing = |key: &str, example: &str| {
            node.error(format!("has no `{key}`")).advice(format!("add e.g. {example}"))
        };
        let to = settings.get("to").ok_or_else(|| missing("to", "to: /mnt/nas/backups"))?;
        let location = self.location(to, settings)?;
        let every =
            setting(settings, "every", parse_interval)?.ok_or_else(|| missing("every", "every: 6h"))?;
        let count = |key: &str, min: u32| setting(settings, key, |node| parse_count(node, min));
        Ok(BackupSchedule {
            keep: count("keep", 1)?.unwrap_or(BackupSchedule::DEFAULT_KEEP),
            keep_daily: count("keep_daily", 0)?.unwrap_or(0),
            keep_weekly: count("keep_weekly", 0)?.unwrap_or(0),
            recipients: setting(settings, "encrypt_to", parse_recipients)?.unwrap_or_default(),
            pre_command: setting(settings, "pre_backup", |node| self.pre_command(node))?.flatten(),
            ..BackupSchedule::new(location, every)
        })
    }

    fn location(&self, to: &Node, settings: &Map) -> Result<BackupLocation, Error> {
        let text = |key| setting(settings, key, parse_text).map(Option::unwrap_or_default);
        let secret = setting(settings, "secret", |node| match parse_text(node)?.as_str() {
            "" => Ok(String::new()),
            name => self.shared.secrets.get(name).cloned().ok_or_else(|| {
                Error::new(format!("uses {name:?}, which is not defined under the top-level `secrets` key"))
                    .advice("define the secret, with `external: true` if it already exists in the cluster")
            }),
        })?;
        let (path, secret) = (text("to")?, secret.unwrap_or_default());
        let invalid = |error: Error| error.at(&to.position).under_key("to");
        if path.starts_with("s3://") && secret.is_empty() {
            let error = Error::new("requires a secret with the S3 credentials");
            return Err(invalid(error.advice("add `secret: NAME`, and define NAME under `secrets`")));
        }
        BackupLocation::parse(&path, &text("endpoint")?, &text("region")?, &secret).map_err(|reason| {
            let advice = "use a directory on the node, or s3://BUCKET/PREFIX with `secret`";
            invalid(Error::new(format!("is invalid: {}", super::flags_to_keys(&reason))).advice(advice))
        })
    }

    fn pre_command(&self, node: &Node) -> Result<Option<BackupCommand>, Error> {
        let invalid = || Error::new("is invalid").advice("use a command, or {command: …, service: NAME}");
        let command = match node.map() {
            Some(keys) if keys.keys().any(|key| key != "command" && key != "service") => {
                return Err(invalid());
            }
            Some(keys) => keys.get("command").ok_or_else(invalid)?,
            None => node,
        };
        let command = match &command.value {
            Value::Null => return Ok(None),
            Value::Text(line) if line.trim().is_empty() => return Ok(None),
            Value::Text(line) => Command::Shell(line.clone()),
            Value::List(words) if !words.is_empty() => {
                Command::Exec(words.iter().map(parse_text).collect::<Result<_, _>>()?)
            }
            _ => return Err(invalid()),
        };
        let service = node.get("service").map(parse_text).transpose()?;
        let service = service.map(|name| format!("{}_{name}", self.shared.project));
        Ok(Some(BackupCommand { command, service }))
    }
}

/// Parses the value of `key`, if it is set. An error gets the position and the key.
fn setting<T>(
    settings: &Map,
    key: &str,
    parse: impl FnOnce(&Node) -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    let parse = |node: &Node| parse(node).map_err(|error| error.at(&node.position).under_key(key));
    settings.get(key).map(parse).transpose()
}

pub(super) fn invalid_value(node: &Node, advice: impl Into<String>) -> Error {
    node.error(format!("has an invalid value: {}", node.describe())).advice(advice)
}

fn parse_text(node: &Node) -> Result<String, Error> {
    node.scalar_text().ok_or_else(|| invalid_value(node, "use a string"))
}

fn parse_interval(node: &Node) -> Result<Duration, Error> {
    let every =
        node.text().and_then(units::parse_duration).filter(|it| BackupSchedule::INTERVAL_RANGE.contains(it));
    every.ok_or_else(|| invalid_value(node, "use a duration between 1 second and 1 year, e.g. 6h"))
}

fn parse_count(node: &Node, min: u32) -> Result<u32, Error> {
    let max = BackupSchedule::MAX_KEEP;
    let count = node.scalar_text().and_then(|text| text.parse().ok()).filter(|it| (min..=max).contains(it));
    count.ok_or_else(|| invalid_value(node, format!("use a number between {min} and {max}")))
}

/// An empty string is an error, because an unset variable must not turn encryption off.
fn parse_recipients(node: &Node) -> Result<Vec<String>, Error> {
    let parse_key = |node: &Node| parse_text(node).map(|text| crate::key_text::clean(&text));
    let recipients = match &node.value {
        Value::List(list) => list.iter().map(parse_key).collect::<Result<_, _>>()?,
        _ => vec![parse_key(node)?],
    };
    check_age_recipients(&recipients).map_err(|reason| {
        Error::new(format!("is invalid: {reason}"))
            .advice("use public keys from age-keygen, or [] for no encryption")
    })?;
    Ok(recipients)
}
