//! Stores a Docker client's service spec together with its spelling, and reads the spec back as Docker would.
//!
//! Docker returns what it received, without the zero values that Go omits and with a few defaults. A restored spec can
//! have any shape, because a deployer can store any record through gRPC.

#[cfg(test)]
mod tests;

use serde_json::{Map, Value, json};
use swarm_proto::v1;

use crate::call::ApiVersion;
use crate::error::Result;
use crate::from_docker::{self, SentServiceSpec, Warnings};
use crate::to_docker::{self, Catalog, familiar_name, split_tag};
use crate::{as_sent, go_json};

const CONTAINER: &str = "/TaskTemplate/ContainerSpec";
const IMAGE: &str = "/TaskTemplate/ContainerSpec/Image";
const PLATFORMS: &str = "/TaskTemplate/Placement/Platforms";
/// Holds the client's image in a record. The managers add the digest later, so the canonical image is not known yet.
const SENT_IMAGE: &str = "/SentImage";

/// The values that Docker always returns if their parent exists.
const ALWAYS_PRESENT: &[&str] = &[
    "/Name",
    "/Labels",
    "/Mode",
    "/Mode/Replicated/Replicas",
    "/Mode/ReplicatedJob/MaxConcurrent",
    "/Mode/ReplicatedJob/TotalCompletions",
    "/TaskTemplate/ForceUpdate",
    "/TaskTemplate/Runtime",
    "/TaskTemplate/RestartPolicy/Condition",
    "/TaskTemplate/RestartPolicy/MaxAttempts",
    "/UpdateConfig/Parallelism",
    "/UpdateConfig/FailureAction",
    "/UpdateConfig/MaxFailureRatio",
    "/RollbackConfig/Parallelism",
    "/RollbackConfig/FailureAction",
    "/RollbackConfig/MaxFailureRatio",
    "/EndpointSpec/Mode",
];
/// The objects and values that `insertDefaults` adds.
const DEFAULT_OBJECTS: &[&str] = &[
    "/TaskTemplate/ContainerSpec/DNSConfig",
    "/TaskTemplate/Resources",
    "/TaskTemplate/RestartPolicy",
    "/TaskTemplate/Placement",
    "/UpdateConfig",
    "/RollbackConfig",
];
const DEFAULT_VALUES: &[&str] = &[
    "/TaskTemplate/ContainerSpec/StopGracePeriod",
    "/TaskTemplate/RestartPolicy/Delay",
    "/UpdateConfig/Monitor",
    "/RollbackConfig/Monitor",
];

/// The converted spec of a create or update request. The caller may adjust `spec` before the record is made.
pub struct Conversion {
    pub spec: v1::ServiceSpec,
    sent: Value,
    warnings: Vec<String>,
}

impl Conversion {
    pub fn new(request: SentServiceSpec, current: &v1::ServiceSpec, catalog: &Catalog) -> Result<Self> {
        let (sent, shown) = (json!(request), read_back(current, catalog));
        let (mut warnings, mut known) = (Warnings::default(), Warnings::default());
        let mut spec = from_docker::service_spec(request, current.clone(), catalog, &mut warnings)?;
        // The managers look up a tag again, which finds the same image unless `show_outdated_digest` applies.
        if let Some((task, before)) = spec.task.as_mut().zip(current.task.as_ref())
            && let Some((container, old)) = task.container.as_mut().zip(before.container.as_ref())
            && sent.pointer(IMAGE) == shown.pointer(IMAGE)
            && old.image.as_ref().is_some_and(|image| image.digest.is_empty() || has_digest(&sent))
        {
            container.image.clone_from(&old.image);
        }
        if let Ok(before) = go_json::from_slice(shown.to_string().as_bytes()) {
            let _ = from_docker::service_spec(before, current.clone(), catalog, &mut known);
        }
        let (mut warnings, known) = (warnings.into_vec(), known.into_vec());
        warnings.retain(|warning| !known.contains(warning));
        Ok(Self { spec, sent, warnings })
    }

    /// Returns the spec with its record, and the warnings that did not apply to `current` already.
    pub fn finish(
        self,
        current: &v1::ServiceSpec,
        catalog: &Catalog,
        client: ApiVersion,
    ) -> (v1::ServiceSpec, Vec<String>) {
        let Self { mut spec, sent, warnings } = self;
        // The record comes first, so that it does not hide the fields that an older client could not send. An invalid
        // spec gets none, and the managers report the error.
        spec.docker_as_sent = record(sent, &spec, catalog).unwrap_or_default();
        from_docker::keep_unknown_fields(&mut spec, current, client);
        (spec, warnings)
    }
}

/// Returns the spec as the managers return it after storing it, apart from the resolved image.
fn as_stored(spec: &v1::ServiceSpec) -> Option<v1::ServiceSpec> {
    let spec = v1::ServiceSpec { docker_as_sent: String::new(), ..spec.clone() };
    swarm_model::ServiceSpec::try_from(spec).ok().map(|stored| (&stored).into())
}

fn record(mut sent: Value, spec: &v1::ServiceSpec, catalog: &Catalog) -> Option<String> {
    let canonical = comparable(&as_stored(spec)?, catalog);
    normalize(&mut sent, &canonical, catalog);
    let image = take(&mut sent, IMAGE).unwrap_or_default();
    set_if_absent(&mut sent, SENT_IMAGE, image);
    Some(as_sent::record_exact(&sent, &canonical))
}

/// Returns the canonical JSON without the values that the managers take from the image.
fn comparable(spec: &v1::ServiceSpec, catalog: &Catalog) -> Value {
    let mut json = json!(to_docker::service_spec(spec, catalog));
    take(&mut json, IMAGE);
    take(&mut json, PLATFORMS);
    // Networks that were sent at the service level read back only while the task's networks are unchanged.
    let networks = json!(json["TaskTemplate"]["Networks"].to_string());
    set_if_absent(&mut json, "/Networks", networks);
    json
}

/// Changes a request as Docker does before it stores the spec.
fn normalize(sent: &mut Value, canonical: &Value, catalog: &Catalog) {
    omit_zero_values(sent, "");
    if sent["Mode"] == json!({}) {
        take(sent, "/Mode");
    }
    for path in ALWAYS_PRESENT {
        copy_if_absent(sent, canonical, path);
    }
    for port in items(sent, "/EndpointSpec/Ports") {
        set_if_absent(port, "/Protocol", json!("tcp"));
        set_if_absent(port, "/PublishMode", json!("ingress"));
    }
    for mount in items(sent, &format!("{CONTAINER}/Mounts")) {
        set_if_absent(mount, "/Type", json!("bind"));
    }
    for path in ["/Networks", "/TaskTemplate/Networks"] {
        for attachment in items(sent, path) {
            if let Some(network) = attachment["Target"].as_str().and_then(|name| catalog.find_network(name)) {
                attachment["Target"] = json!(network.id);
            }
        }
    }
}

/// Removes what Go's `omitempty` removes. `name` is the key of `value`, or of the list that contains it.
fn omit_zero_values(value: &mut Value, name: &str) {
    const MAPS: [&str; 4] = ["Labels", "Sysctls", "Options", "DriverOpts"];
    const KEEP_ALL: [&str; 6] =
        ["RestartPolicy", "File", "SELinuxContext", "Ulimits", "Replicated", "ReplicatedJob"];
    const KEEP: [&str; 2] = ["Init", "StopGracePeriod"];
    let is_zero = |key: &str, value: &Value| match value {
        Value::Null => true,
        _ if KEEP.contains(&key) || KEEP_ALL.contains(&name) && key != "Condition" => false,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty() && MAPS.contains(&key),
    };
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| omit_zero_values(item, name)),
        Value::Object(entries) if !MAPS.contains(&name) => {
            entries.retain(|key, value| !is_zero(key, value));
            entries.iter_mut().for_each(|(key, value)| omit_zero_values(value, key));
        }
        _ => {}
    }
}

/// Returns the spec as its last Docker client sent it, with any later changes.
pub fn read_back(spec: &v1::ServiceSpec, catalog: &Catalog) -> Value {
    let mut json = json!(to_docker::service_spec(spec, catalog));
    if !spec.docker_as_sent.is_empty() {
        let image = take(&mut json, IMAGE).unwrap_or_default();
        json = comparable(spec, catalog);
        as_sent::restore(&mut json, &spec.docker_as_sent);
        let sent_image = take(&mut json, SENT_IMAGE).filter(|sent| names_image(sent, &image));
        if sent_image.is_none() {
            take(&mut json, PLATFORMS);
        }
        set_if_absent(&mut json, IMAGE, sent_image.unwrap_or(image));
        if json["Networks"].is_string() {
            take(&mut json, "/Networks");
        }
    }
    set_if_absent(&mut json, &format!("{CONTAINER}/Isolation"), json!("default"));
    for key in ["CredentialSpec", "SELinuxContext"] {
        set_if_absent(&mut json, &format!("{CONTAINER}/Privileges/{key}"), Value::Null);
    }
    json
}

/// Adds the digest to the result of [`read_back`], unless the tag alone selects the same image among `images`.
///
/// Clients send back what they read, so scaling deploys no new image, whereas a request for the tag does.
pub fn show_outdated_digest(json: &mut Value, spec: &v1::ServiceSpec, images: &[v1::Image]) {
    let Some(image) = spec.image() else {
        return;
    };
    let reference = json!(to_docker::image_reference(image));
    let is_current = |it: &v1::Image| it.digest == image.digest && names_image(&json!(it.name), &reference);
    let keeps_spelling = image.digest.is_empty() || has_digest(json) || images.iter().any(is_current);
    if let Some(shown) = json.pointer_mut(IMAGE).filter(|_| !keeps_spelling) {
        *shown = reference;
    }
}

fn has_digest(spec: &Value) -> bool {
    spec.pointer(IMAGE).and_then(Value::as_str).is_some_and(|image| image.contains('@'))
}

/// Whether `sent` is a spelling of the `stored` image, with or without its digest.
fn names_image(sent: &Value, stored: &Value) -> bool {
    let (Some(sent), Some(stored)) = (sent.as_str(), stored.as_str()) else { return false };
    let [name, stored_name] = [sent, stored].map(|image| {
        let (repository, tag) = split_tag(familiar_name(image));
        (repository, tag.unwrap_or("latest"))
    });
    name == stored_name && sent.split_once('@').is_none_or(|(_, digest)| stored.ends_with(digest))
}

/// Adds this cluster's defaults to the result of [`read_back`].
pub fn insert_defaults(json: &mut Value, spec: &v1::ServiceSpec, catalog: &Catalog) {
    let canonical = json!(to_docker::service_spec(spec, catalog));
    for path in DEFAULT_OBJECTS {
        set_if_absent(json, path, json!({}));
    }
    for path in ALWAYS_PRESENT.iter().chain(DEFAULT_VALUES) {
        copy_if_absent(json, &canonical, path);
    }
}

fn parent<'a, 'p>(json: &'a mut Value, path: &'p str) -> Option<(&'a mut Map<String, Value>, &'p str)> {
    let (parent, key) = path.rsplit_once('/')?;
    Some((json.pointer_mut(parent)?.as_object_mut()?, key))
}

pub fn take(json: &mut Value, path: &str) -> Option<Value> {
    parent(json, path).and_then(|(object, key)| object.remove(key))
}

/// Sets the value at a JSON pointer, if its parent exists.
pub fn set_if_absent(json: &mut Value, path: &str, value: Value) {
    if let Some((object, key)) = parent(json, path) {
        object.entry(key).or_insert(value);
    }
}

fn copy_if_absent(json: &mut Value, source: &Value, path: &str) {
    if let Some(value) = source.pointer(path) {
        set_if_absent(json, path, value.clone());
    }
}

pub fn items<'a>(json: &'a mut Value, path: &str) -> std::slice::IterMut<'a, Value> {
    json.pointer_mut(path).and_then(Value::as_array_mut).map(|items| items.iter_mut()).unwrap_or_default()
}
