//! Fuzzes service templates. Expansion must be deterministic and stay within the fuzzer's time and memory limits, and
//! an expanded path must not escape its literal prefix.
#![no_main]

use std::collections::BTreeMap;
use std::path::{Component, Path};

use libfuzzer_sys::fuzz_target;
use swarm_model::{NodeId, ServiceId, TaskId, TemplateContext};

fuzz_target!(|text: &str| {
    let labels =
        BTreeMap::from([("path".to_owned(), "../up".to_owned()), ("a.b".to_owned(), "/".to_owned())]);
    let context = TemplateContext {
        service: ServiceId::from_u128(1),
        service_name: "web",
        service_labels: &labels,
        task: TaskId::from_u128(2),
        slot: 3,
        node: NodeId::from_u128(4),
        hostname: "node-1",
        os: "linux",
        arch: "amd64",
        literal_text: false,
    };
    assert_eq!(context.expand(text), context.expand(text));
    let _ = TemplateContext::check_file(text);
    let path = format!("/srv/data/{text}");
    if text.contains("{{")
        && let Ok(filled) = context.expand_path(&path)
    {
        // Only paths with templates are checked. Literal paths come from the operator and are validated elsewhere.
        let up = Path::new(&filled).components().any(|part| part == Component::ParentDir);
        assert!(!up && filled.starts_with("/srv/data"), "{path:?} leads to {filled:?}");
    }
});
