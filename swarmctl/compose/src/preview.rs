//! The names and settings of a preview, a temporary copy of a stack. `cluster/preview.rs` derives its services.
//!
//! The files are loaded twice, because they may use the preview's URL, which depends on the routes in the files.

mod hosts;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use swarm_model::{ProxyOptions, SleepPolicy, units};

use crate::budget::ParseBudget;
use crate::error::Error;
use crate::interpolate::Variables;
use crate::load::{Loader, SourceFile};
use crate::value_kind::Scope;
use crate::yaml_node::{Node, SourcePosition, Value};
pub(crate) use hosts::PreviewHosts;

const MAX_NAME_BYTES: usize = 32;
const NAME_VARIABLE: &str = "SWARM_PREVIEW";
const HOST_VARIABLE: &str = "SWARM_PREVIEW_HOST";
const URL_VARIABLE: &str = "SWARM_PREVIEW_URL";
/// Stands for the preview's name in the first load, to find the hosts that the files derive from that name.
const PLACEHOLDER: &str = "swarm-preview-placeholder";
const SETTINGS_KEYS: &str = "valid keys: domain, ttl, sleep_after";

/// The command line's request for a preview. Its values override those of the top-level `x-swarm.preview`.
#[derive(Debug, Clone, Default)]
pub struct PreviewOptions {
    /// Any text, e.g. a branch name.
    pub name: String,
    pub domain: Option<String>,
    pub ttl: Option<Duration>,
    pub sleep_after: Option<Duration>,
    /// The ports of the cluster's proxy are part of the URL.
    pub proxy: ProxyOptions,
}

#[derive(Debug, Clone)]
pub struct Preview {
    /// The stack that is previewed.
    pub of: String,
    /// The result of [`Self::valid_name`].
    pub name: String,
    pub ttl: Duration,
    /// Zero means that the preview never sleeps.
    pub sleep_after: Duration,
    /// `None` if the project has no route.
    pub url: Option<String>,
    pub(crate) hosts: PreviewHosts,
    pub(crate) replacements: Vec<Replacement>,
}

/// A setting of a top-level object that the preview does not use.
#[derive(Debug, Clone)]
pub(crate) struct Replacement {
    pub section: &'static str,
    pub key: String,
    pub position: SourcePosition,
    pub text: &'static str,
}

impl Preview {
    pub const TTL_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=swarm_model::Preview::MAX_TTL;
    const DEFAULT_TTL: Duration = Duration::from_hours(72);
    const DEFAULT_SLEEP_AFTER: Duration = Duration::from_mins(15);

    /// Converts a text such as a branch name to a preview's name. A valid name stays as it is.
    pub fn valid_name(text: &str) -> Result<String, Error> {
        if text.trim().is_empty() {
            return Err(Error::new("the name of the preview is empty").advice("use e.g. pr-42"));
        }
        Ok(dns_label(text, MAX_NAME_BYTES))
    }

    pub fn stack(&self) -> String {
        swarm_model::Preview::stack_name(&self.of, &self.name)
    }

    /// Reads the settings and routes of the project `of`, and sets the preview's variables in `scope`.
    pub(crate) fn load(
        options: &PreviewOptions,
        of: &str,
        files: &[SourceFile],
        loader: &Loader<'_>,
        scope: &mut Scope<'_>,
    ) -> Result<Self, Error> {
        let name = Self::valid_name(&options.name)?;
        let load = |host: &str| {
            let loader = Loader {
                files: loader.files,
                directory: loader.directory.clone(),
                budget: ParseBudget::default(),
                unset_variables: RefCell::default(),
                misplaced_options: RefCell::default(),
            };
            let mut scope = Scope { budget: &loader.budget, ..scope.clone() };
            let url = format!("https://{PLACEHOLDER}.invalid");
            set_variables(&mut scope.variables, of, PLACEHOLDER, Some((host, &url)));
            loader.load(files, &scope, &[])
        };
        // With an empty host, `${SWARM_PREVIEW_HOST:-shop.example.com}` yields the original's host.
        let application = load("").or_else(|_| load("preview.invalid"))?;
        let options = with_file_settings(options.clone(), &application)?;
        let (hosts, main) = PreviewHosts::new(&application, of, &name, options.domain.as_deref())?;
        let url = main.as_ref().map(|route| options.proxy.url_of(route));
        let address = main.as_ref().map(|route| route.host.as_str()).zip(url.as_deref());
        set_variables(&mut scope.variables, of, &name, address);
        Ok(Self {
            of: of.to_owned(),
            name,
            ttl: options.ttl.unwrap_or(Self::DEFAULT_TTL),
            sleep_after: options.sleep_after.unwrap_or(Self::DEFAULT_SLEEP_AFTER),
            url,
            hosts,
            replacements: Vec::new(),
        })
    }

    /// Gives the preview its own networks, volumes, secrets and configs, and removes the backup schedules.
    ///
    /// External secrets and configs have no content to copy. The translation rejects those that a service needs.
    pub(crate) fn detach_objects(&mut self, application: &mut Node) {
        let (stack, mut has_default_backup) = (self.stack(), remove_backup(application));
        for section in ["networks", "volumes", "secrets", "configs"] {
            let objects = application.map_mut().and_then(|root| root.get_mut(section)?.map_mut());
            let mut own_names: BTreeMap<String, String> = BTreeMap::new();
            for (key, node) in objects.into_iter().flatten() {
                let name = node.text_of("name").to_owned();
                let is_file = matches!(section, "secrets" | "configs");
                if is_file && node.is_true("external") || section == "networks" && name == "host" {
                    continue;
                }
                let mut texts = remove_shared_settings(section, node);
                if section == "volumes" && (remove_backup(node) | std::mem::take(&mut has_default_backup)) {
                    texts.push("backup schedules are off in a preview");
                }
                self.replacements.extend(texts.into_iter().map(|text| Replacement {
                    section,
                    key: key.clone(),
                    position: node.position.clone(),
                    text,
                }));
                let own = own_names.entry(name).or_insert_with(|| format!("{stack}_{key}"));
                let own = node.with_value(Value::text(own.as_str()));
                node.map_mut().and_then(|map| map.insert("name".to_owned(), own));
            }
        }
    }
}

/// `address` is the host and the URL.
fn set_variables(variables: &mut Variables, of: &str, name: &str, address: Option<(&str, &str)>) {
    let (stack, (host, url)) = (swarm_model::Preview::stack_name(of, name), address.unwrap_or_default());
    let values = [
        ("COMPOSE_PROJECT_NAME", &*stack),
        (NAME_VARIABLE, name),
        (HOST_VARIABLE, host),
        (URL_VARIABLE, url),
    ];
    variables.extend(values.map(|(name, value)| (name.to_owned(), value.to_owned())));
}

fn remove_backup(node: &mut Node) -> bool {
    let backup = node.map_mut().and_then(|map| map.get_mut("x-swarm")?.map_mut()?.remove("backup"));
    backup.is_some_and(|backup| backup.scalar_text().as_deref() != Some("false"))
}

/// Removes the keys through which a network or volume would be shared with the original. Returns a note for each.
fn remove_shared_settings(section: &str, node: &mut Node) -> Vec<&'static str> {
    let is_external = node.is_true("external");
    let mut remove = |key| node.map_mut().and_then(|map| map.remove(key)).is_some();
    remove("external");
    let notes = match section {
        "networks" => [
            (is_external, "the preview gets its own network instead, and cannot reach other stacks on it"),
            (remove("ipam"), "fixed subnets are off in a preview"),
        ],
        "volumes" => [
            (is_external, "the preview gets its own volume instead of the external one"),
            (remove("driver_opts"), "the preview gets its own volume, without the driver options"),
        ],
        _ => return Vec::new(),
    };
    notes.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
}

fn with_file_settings(mut options: PreviewOptions, application: &Node) -> Result<PreviewOptions, Error> {
    let Some(settings) = application.get("x-swarm").and_then(|it| it.get("preview")) else {
        return Ok(options);
    };
    let within = |error: Error| error.under_key("preview").under_key("x-swarm");
    let not_a_mapping = || within(settings.error("must be a mapping").advice(SETTINGS_KEYS));
    for (key, node) in settings.map().ok_or_else(not_a_mapping)? {
        let invalid = |advice: &str| within(node.error("has an invalid value").advice(advice).under_key(key));
        let text = node.scalar_text().ok_or_else(|| invalid("use a single value"))?;
        let duration = units::parse_duration(&text);
        match key.as_str() {
            "domain" => options.domain = options.domain.or(Some(text).filter(|text| !text.is_empty())),
            "ttl" => {
                let ttl = duration.filter(|ttl| Preview::TTL_RANGE.contains(ttl));
                let ttl = ttl.ok_or_else(|| invalid("use a duration between 1s and 365 days, e.g. 72h"))?;
                options.ttl.get_or_insert(ttl);
            }
            "sleep_after" => {
                let after = duration.filter(|it| it.is_zero() || SleepPolicy::AFTER_RANGE.contains(it));
                let after = after.ok_or_else(|| invalid("use a duration between 1s and 30 days, or 0"))?;
                options.sleep_after.get_or_insert(after);
            }
            _ => return Err(within(node.error("is an unknown key").advice(SETTINGS_KEYS).under_key(key))),
        }
    }
    Ok(options)
}

/// Returns `text` if it consists of lowercase letters and digits with single dashes between them, and is short enough.
/// Otherwise returns its readable part and its hash, so that different texts get different labels.
pub(crate) fn dns_label(text: &str, max_bytes: usize) -> String {
    let lowercase = text.to_ascii_lowercase();
    let words = lowercase.split(|letter: char| !letter.is_ascii_alphanumeric());
    let mut label = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    if label == text && label.len() <= max_bytes {
        return label;
    }
    let hash = format!("{:08x}", crate::hash::fnv1a(text));
    label.truncate(max_bytes.saturating_sub(hash.len() + 1));
    format!("{}-{hash}", label.trim_end_matches('-')).trim_start_matches('-').to_owned()
}
