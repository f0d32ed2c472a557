//! Go templates for `--format`, as in Docker.

use swarm_model::{Template, TemplateError};

use crate::failure::{Failure, Result};

pub const LABEL_METHOD: &str = ".Label \"";
/// The field in which a template that calls [`LABEL_METHOD`] needs the labels.
pub const LABELS_FIELD: &str = "LabelMap";

/// Parses a template. The error gives the position of the mistake.
pub fn compile(text: &str) -> std::result::Result<Template, String> {
    // Docker's rows have the method `Label`, which a JSON value cannot have.
    let text = text.replace(LABEL_METHOD, &format!("index .{LABELS_FIELD} \""));
    Template::parse(&expand_escapes(&text)).map_err(|error| error.to_string())
}

/// Expands the template. Fails if it uses an unknown field or an operation that a value does not support.
pub fn expand(template: &Template, object: &serde_json::Value) -> Result<String> {
    template.expand(object).map_err(|error| match error {
        TemplateError::UnknownField { field, known } => {
            Failure::usage(format!("unknown template field .{field}"))
                .cause(format!("known fields: {}", known.join(", ")))
        }
        error => Failure::usage("cannot expand the --format template").cause(error.to_string()),
    })
}

/// Expands `\t` and `\n`, which single quotes in a shell leave literal. Inside `{{ }}`, Go's own escapes apply.
fn expand_escapes(text: &str) -> String {
    let plain = |text: &str| text.replace("\\t", "\t").replace("\\n", "\n");
    let parts = text.split("{{").enumerate().map(|(number, part)| match part.split_once("}}") {
        _ if number == 0 => plain(part),
        Some((action, rest)) => format!("{action}}}}}{}", plain(rest)),
        None => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("{{")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tab_and_newline_escapes_are_expanded_outside_of_actions() {
        let object = json!({ "Name": "web", "Replicas": 3 });
        let filled = |text| {
            compile(text).map(|template| expand(&template, &object).unwrap_or_else(|it| it.to_string()))
        };
        assert_eq!(filled("{{.Name}}\\t{{ .Replicas }}").unwrap(), "web\t3");
        assert!(
            filled("{{.Nope}}")
                .unwrap()
                .contains("unknown template field .Nope\n  why: known fields: Name, Replicas")
        );
    }
}
