//! Creates an image from an uploaded layer and an optional base image, as `docker import` and `docker commit` do.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use serde_json::{Map, Value, json};
use swarm_image::{ContentStore, Descriptor, ImageManifest, Layer, MAX_DOCUMENT_BYTES, Platform, archive};
use swarm_manager_core::api::ApiError;
use swarm_model::{Image, ImageRef, Principal, PullSource};
use swarm_proto::v1;

use super::{ImageError, Images, QueryRegistry, parse_new_name, parse_platform, parse_reference};

type JsonObject = Map<String, Value>;

impl Images {
    /// `source` is a tar archive. It is read on a separate thread and may block.
    pub async fn add_layer(
        &self,
        by: Principal,
        request: v1::NewImage,
        source: impl Read + Send + 'static,
    ) -> Result<Arc<Image>, ImageError> {
        let added = self.for_caller(&by).add_layer_and_name(by, request, source).await;
        self.collect_garbage();
        added
    }

    async fn add_layer_and_name(
        &self,
        by: Principal,
        request: v1::NewImage,
        source: impl Read + Send + 'static,
    ) -> Result<Arc<Image>, ImageError> {
        let name =
            parse_new_name(if request.name.is_empty() { Image::UNTAGGED_REPOSITORY } else { &request.name })?;
        let platform = parse_platform(&request.platform)?;
        self.check_name(&name).await?;
        let _permit = self.0.transfer_permits.try_acquire().map_err(|_| ImageError::Busy)?;
        let _gc_guard = self.0.gc_lock.read().await;
        let (mut layers, base) = match request.base.clone() {
            Some(base) => self.read_base(base.into(), &platform).await?,
            None => (Vec::new(), empty_document(&platform)),
        };
        let now = i64::try_from(self.0.engine.clock().now().as_micros()).unwrap_or(0);
        let now = jiff::Timestamp::from_microsecond(now).unwrap_or_default();
        let document =
            derive_document(base, &request, &now.to_string()).map_err(ImageError::InvalidOption)?;
        let content = self.0.content.clone();
        let store = move || {
            layers.push(archive::add_layer(source, &content)?);
            archive::add_image(document.into(), &layers, &content)
        };
        let stored = tokio::task::spawn_blocking(store).await.map_err(|_| ImageError::Interrupted)?;
        let manifest = stored.map_err(ImageError::Import)?;
        Ok(self.publish_all(by, &[super::platforms::imported(&name, &manifest, &platform)]).await?.remove(0))
    }

    /// Returns the layers and the configuration of a base image, whose content is then on this manager.
    async fn read_base(
        &self,
        mut base: ImageRef,
        platform: &Platform,
    ) -> Result<(Vec<Layer>, JsonObject), ImageError> {
        if self.scope().is_some() {
            base = self.resolve_scoped_base(base).await?;
        }
        let no_digest = || {
            let name = &base.name;
            ImageError::InvalidOption(format!(
                "the digest of base image {name} is unknown, because it was not resolved"
            ))
        };
        let digest = base.digest.as_deref().ok_or_else(no_digest)?;
        if base.source == PullSource::Registry {
            let reference =
                parse_reference(&base.name)?.with_digest(digest.parse().map_err(ImageError::Digest)?);
            self.download(&reference, platform, None, |_| ()).await?;
        }
        let platform = platform.clone();
        let read = move |content: &ContentStore, target: &Descriptor| {
            let image = ImageManifest::load(content, target, &platform)
                .or_else(|_| ImageManifest::load_any_platform(content, target))
                .map_err(ImageError::Incomplete)?;
            let document = serde_json::from_slice(&content.read(&image.config_blob, MAX_DOCUMENT_BYTES)?);
            let invalid = |error| {
                ImageError::InvalidOption(format!("invalid configuration in the base image: {error}"))
            };
            Ok((image.layers, document.map_err(invalid)?))
        };
        self.with_image_content(digest, read).await
    }

    /// The digest and source that a scoped caller sends are not trusted.
    async fn resolve_scoped_base(&self, base: ImageRef) -> Result<ImageRef, ImageError> {
        let Some(digest) = &base.digest else { return Ok(base) };
        let reference = parse_reference(&base.name)?.with_digest(digest.parse().map_err(ImageError::Digest)?);
        let found = self.resolve(&reference.to_string(), QueryRegistry::Yes).await?.image;
        if found.source == PullSource::Registry && self.distrusts_registry_of(&reference) {
            return Err(ApiError::Denied(format!(
                "cannot copy base image {} to the cluster's store: ask an admin to add {} to the images of your scope",
                base.name,
                reference.name()
            ))
            .into());
        }
        Ok(found)
    }
}

fn empty_document(platform: &Platform) -> JsonObject {
    let fields =
        [("os", &platform.os), ("architecture", &platform.architecture), ("variant", &platform.variant)];
    fields
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (key.to_owned(), json!(value)))
        .collect()
}

/// Returns the configuration of the new image, with the fields that Docker writes.
fn derive_document(
    mut document: JsonObject,
    request: &v1::NewImage,
    now: &str,
) -> Result<JsonObject, String> {
    let mut config = document.get("config").and_then(Value::as_object).cloned().unwrap_or_default();
    for newer in &request.configs {
        merge_config(
            &mut config,
            serde_json::from_slice(newer).map_err(|error| format!("invalid config: {error}"))?,
        );
    }
    let container_config = json!({ "Image": request.container_image, "Cmd": config.get("Cmd") });
    let words = container_config["Cmd"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let created_by = words.collect::<Vec<_>>().join(" ");
    let config = swarm_build::apply_changes(config.into(), &request.changes);
    let config = config.map_err(|error| format!("invalid change: {error}"))?;
    let mut history = document.get("history").and_then(Value::as_array).cloned().unwrap_or_default();
    // Steps are paired with layers by position, so each layer of the base needs a step before the new one.
    let layers = document.get("rootfs").and_then(|it| it["diff_ids"].as_array()).map_or(0, Vec::len);
    let described = history.iter().filter(|step| step["empty_layer"] != true).count();
    history.extend((described..layers).map(|_| json!({})));
    let (author, comment) = (&request.author, &request.comment);
    history.push(json!({ "created": now, "created_by": created_by, "author": author, "comment": comment }));
    let mut set = |key: &str, value: Value| drop(document.insert(key.to_owned(), value));
    set("config", config);
    set("history", history.into());
    set("created", now.into());
    set("author", json!(author));
    set("comment", json!(comment));
    if let Some(base) = &request.base {
        set("parent", json!(base.digest));
        set("container", json!(request.container_id));
        set("container_config", container_config);
    }
    Ok(document)
}

/// Merges like Docker: variables, labels, ports and volumes add up, and other values replace the older ones unless they
/// are empty. A new entrypoint discards the older command.
fn merge_config(config: &mut JsonObject, mut newer: JsonObject) {
    newer.retain(|_, value| !value.is_null() && *value != json!("") && *value != json!([]));
    if newer.contains_key("Entrypoint") {
        config.remove("Cmd");
    }
    let name =
        |variable: &Value| variable.as_str().and_then(|text| text.split('=').next()).map(str::to_owned);
    for (key, value) in newer {
        match (key.as_str(), config.entry(key.as_str()).or_insert(Value::Null), value) {
            ("Env", Value::Array(older), Value::Array(added)) => {
                let names: BTreeSet<_> = added.iter().map(name).collect();
                older.retain(|variable| !names.contains(&name(variable)));
                older.extend(added);
            }
            ("Labels" | "ExposedPorts" | "Volumes", Value::Object(older), Value::Object(added)) => {
                older.extend(added)
            }
            (_, older, value) => *older = value,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_configurations_are_merged_as_in_docker() {
        for (older, newer, expected) in [
            (json!({ "Env": ["A=1", "B=1"] }), json!({ "Env": ["A=2"] }), json!({ "Env": ["B=1", "A=2"] })),
            (
                json!({ "Labels": { "a": "" } }),
                json!({ "Labels": { "b": "" } }),
                json!({ "Labels": { "a": "", "b": "" } }),
            ),
            (json!({ "Labels": null }), json!({ "Labels": { "b": "" } }), json!({ "Labels": { "b": "" } })),
            (
                json!({ "User": "a", "Cmd": ["a"] }),
                json!({ "User": "", "Cmd": [] }),
                json!({ "User": "a", "Cmd": ["a"] }),
            ),
            (json!({ "Cmd": ["a"] }), json!({ "Entrypoint": ["b"] }), json!({ "Entrypoint": ["b"] })),
        ] {
            let mut config = older.as_object().unwrap().clone();
            merge_config(&mut config, newer.as_object().unwrap().clone());
            assert_eq!(Value::from(config), expected, "{newer} over {older}");
        }
    }
}
