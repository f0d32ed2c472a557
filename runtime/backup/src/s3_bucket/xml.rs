//! The XML bodies of S3. Namespaces and unknown elements are ignored, because they differ between stores.

use std::io;

use percent_encoding::percent_decode_str;
use roxmltree::{Document, Node};

pub(super) struct Page {
    /// The key and the size in bytes of each object. A common prefix ends in `/`, and has no size.
    pub objects: Vec<(String, u64)>,
    pub continuation_token: Option<String>,
}

#[derive(Default)]
pub(super) struct ErrorBody {
    pub code: String,
    pub message: String,
}

pub(super) fn parse_page(body: &str) -> io::Result<Page> {
    let document = parse(body, "ListBucket")?;
    let root = document.root_element();
    let is_encoded = child_text(root, "EncodingType") == Some("url");
    let mut objects = Vec::new();
    for object in root.children() {
        let field = match object.tag_name().name() {
            "Contents" => "Key",
            "CommonPrefixes" => "Prefix",
            _ => continue,
        };
        let mut key = required_child_text(object, field)?.to_owned();
        if is_encoded {
            key = percent_decode_str(&key.replace('+', " ")).decode_utf8_lossy().into_owned();
        }
        let bytes =
            child_text(object, "Size").unwrap_or("0").trim().parse::<u64>().map_err(invalid_response)?;
        objects.push((key, bytes));
    }
    let next = match child_text(root, "IsTruncated") {
        Some("false") => None,
        Some("true") => Some(required_child_text(root, "NextContinuationToken")?),
        _ => child_text(root, "NextContinuationToken"),
    };
    Ok(Page { objects, continuation_token: next.map(str::to_owned) })
}

/// Whether a lifecycle configuration deletes the noncurrent versions of all objects below `prefix`.
pub(super) fn expires_old_versions(body: &str, prefix: &str) -> bool {
    let Ok(document) = Document::parse(body) else { return false };
    document.root_element().children().any(|rule| {
        let find = |name: &str| rule.descendants().find(|it| it.tag_name().name() == name);
        child_text(rule, "Status") == Some("Enabled")
            && find("NoncurrentDays").and(find("NoncurrentVersionExpiration")).is_some()
            && ["Tag", "ObjectSizeLessThan", "NewerNoncurrentVersions"].iter().all(|it| find(it).is_none())
            && prefix.starts_with(find("Prefix").and_then(|it| it.text()).unwrap_or_default())
    })
}

pub(super) fn parse_upload_id(body: &str) -> io::Result<String> {
    let document = parse(body, "InitiateMultipartUpload")?;
    required_child_text(document.root_element(), "UploadId").map(str::to_owned)
}

pub(super) fn completion_request(etags: &[String]) -> String {
    let mut parts = String::new();
    for (index, etag) in etags.iter().enumerate() {
        let etag = etag.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        parts += &format!("<Part><PartNumber>{}</PartNumber><ETag>{etag}</ETag></Part>", index + 1);
    }
    format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")
}

pub(super) fn check_completion(body: &str) -> io::Result<()> {
    parse(body, "CompleteMultipartUpload").map(drop)
}

pub(super) fn parse_error(body: &str) -> Option<ErrorBody> {
    let document = parse(body, "Error").ok()?;
    let text = |name: &str| child_text(document.root_element(), name).unwrap_or_default().trim().to_owned();
    Some(ErrorBody { code: text("Code"), message: text("Message") })
}

/// Parses XML whose root element name starts with `root`. rclone omits the suffix `Result` in one response.
fn parse<'a>(body: &'a str, root: &str) -> io::Result<Document<'a>> {
    // Stores send whitespace to keep the connection open, even before the XML declaration.
    let document = Document::parse(body.trim_start()).map_err(invalid_response)?;
    if !document.root_element().tag_name().name().starts_with(root) {
        return Err(invalid_response(format!("expected a {root} result")));
    }
    Ok(document)
}

fn child_text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    parent.children().find(|child| child.tag_name().name() == name)?.text()
}

fn required_child_text<'a>(parent: Node<'a, '_>, name: &str) -> io::Result<&'a str> {
    child_text(parent, name).ok_or_else(|| invalid_response(format!("{name} is missing")))
}

fn invalid_response(reason: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("invalid S3 response: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_enabled_rule_for_the_whole_location_expires_its_old_versions() {
        let rule = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix>a/</Prefix></Filter><NoncurrentVersionExpiration>\
            <NoncurrentDays>7</NoncurrentDays></NoncurrentVersionExpiration></Rule></LifecycleConfiguration>";
        for (from, to, expected) in [
            ("", "", true),
            ("a/", "", true),
            ("a/", "b/", false),
            ("Enabled", "Disabled", false),
            ("Expiration", "Transition", false),
            ("Prefix", "Tag", false),
        ] {
            assert_eq!(expires_old_versions(&rule.replace(from, to), "a/data/"), expected, "{to}");
        }
    }
}
