//! Applies the `--change` instructions of `docker commit` and `docker import` to an image's `config` object.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::parse::parse;
use crate::{Error, PlanOutcome, Request, plan};

const ALLOWED_KEYWORDS: [&str; 11] = [
    "CMD",
    "ENTRYPOINT",
    "ENV",
    "EXPOSE",
    "HEALTHCHECK",
    "LABEL",
    "ONBUILD",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
];

/// Returns the changed configuration. As in Docker, `WORKDIR` creates no directory and `ONBUILD` triggers do not run.
pub fn apply_changes(mut config: Value, changes: &[String]) -> Result<Value, Error> {
    let invalid = |reason| Error { line: 0, reason };
    let changes = changes.join("\n");
    let instructions = parse(&changes)?.instructions;
    if let Some(other) = instructions.iter().find(|it| !ALLOWED_KEYWORDS.contains(&it.keyword.as_str())) {
        return Err(invalid(format!("{} is not a valid change command", other.keyword.to_lowercase())));
    }
    if instructions.is_empty() {
        return Ok(config);
    }
    let triggers = config.as_object_mut().and_then(|fields| fields.remove("OnBuild"));
    let base = json!({ "os": "linux", "architecture": "amd64", "config": config }).to_string();
    let (dockerfile, platform) = (format!("FROM base\n{changes}"), "linux/amd64".to_owned());
    let request = Request { dockerfile, platform, ..Request::default() };
    let planned = plan(&request, &BTreeMap::from([("base".to_owned(), base)]));
    let PlanOutcome::Ready(planned) = planned.map_err(|error| invalid(error.reason))? else {
        return Err(invalid("a change cannot refer to an image".to_owned()));
    };
    let mut document: Value =
        serde_json::from_str(&planned.config).map_err(|error| invalid(error.to_string()))?;
    let mut config = document["config"].take();
    if let Some(Value::Array(mut triggers)) = triggers {
        triggers.extend(config["OnBuild"].as_array().into_iter().flatten().cloned());
        config["OnBuild"] = triggers.into();
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_update_the_configuration_and_keep_its_triggers() {
        let base = json!({ "Cmd": ["sh"], "Env": ["PATH=/bin"], "OnBuild": ["RUN make"] });
        let changes = ["EXPOSE 8000\nuser ann", "ENV A=$PATH", "ONBUILD RUN test"].map(str::to_owned);
        let expected = json!({
            "Cmd": ["sh"], "Env": ["PATH=/bin", "A=/bin"], "OnBuild": ["RUN make", "RUN test"],
            "ExposedPorts": { "8000/tcp": {} }, "User": "ann",
        });
        assert_eq!(apply_changes(base, &changes).unwrap(), expected);
    }

    #[test]
    fn instructions_that_need_files_or_images_are_rejected() {
        for change in ["RUN true", "COPY a b", "ADD a b", "FROM other", "USER a\nRUN true", "NONSENSE"] {
            let error = apply_changes(json!({}), &[change.to_owned()]).unwrap_err();
            assert!(error.reason.ends_with("is not a valid change command"), "{change}: {error}");
        }
    }
}
