//! Checks that only one module names the labels that encode the system's fields.

const MODULE: &str = "proto/model/src/system_fields.rs";

#[test]
fn only_one_module_names_the_system_labels() {
    let (module, others): (Vec<_>, Vec<_>) =
        crate::rust_files().into_iter().partition(|(path, _)| path.ends_with(MODULE));
    let keys: Vec<_> = module[0].1.split('"').filter(|text| text.starts_with("swarm.")).collect();
    assert!(!keys.is_empty());
    // Tests may spell out a label, as a released client does.
    for (path, source) in others.iter().filter(|(path, _)| !crate::serialized_names::is_test_file(path)) {
        let code = source.split("\nmod tests {").next().unwrap();
        let key = code.split('"').find(|text| keys.contains(text));
        assert_eq!(key, None, "{} names a system label; use swarm_model::SystemFields", path.display());
    }
}
