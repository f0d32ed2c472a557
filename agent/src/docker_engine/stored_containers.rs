//! Reads the containers of a stopped engine from its data directory, in the form of the API's responses.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::text;

/// Each item has the fields that the survey reads from both the list and an inspection.
pub(super) fn read(root: &Path) -> Value {
    let directories = fs::read_dir(root.join("containers")).into_iter().flatten().flatten();
    directories.filter_map(|it| read_one(&it.path())).collect()
}

fn read_one(directory: &Path) -> Option<Value> {
    let parse = |name| serde_json::from_slice::<Value>(&fs::read(directory.join(name)).ok()?).ok();
    let (config, host) = (parse("config.v2.json")?, parse("hostconfig.json")?);
    // With live restore, containers outlive their engine.
    let cgroup = fs::read_to_string(format!("/proc/{}/cgroup", config["State"]["Pid"]));
    let policy = match text(&host["RestartPolicy"]["Name"]) {
        "unless-stopped" if config["HasBeenManuallyStopped"] != true => "always",
        other => other,
    };
    Some(json!({
        "Id": config["ID"],
        "Name": config["Name"],
        "Config": config["Config"],
        "Labels": config["Config"]["Labels"],
        "Mounts": Vec::from_iter(config["MountPoints"].as_object()?.values()),
        "State": {"Running": cgroup.is_ok_and(|it| it.contains(text(&config["ID"])))},
        "HostConfig": {"RestartPolicy": {"Name": policy}},
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_starts_with_its_engine_unless_an_operator_has_stopped_it() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("containers/c0ffee");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("hostconfig.json"), r#"{"RestartPolicy": {"Name": "unless-stopped"}}"#)
            .unwrap();
        for is_stopped in [false, true] {
            let config = json!({"ID": "c0ffee", "HasBeenManuallyStopped": is_stopped, "MountPoints": {"/d": {"Source": "/srv"}}});
            fs::write(directory.join("config.v2.json"), config.to_string()).unwrap();
            let found = &read(root.path())[0];
            assert_eq!(found["HostConfig"]["RestartPolicy"]["Name"] != "always", is_stopped);
            assert!(found["Mounts"][0]["Source"] == "/srv" && found["State"]["Running"] == false);
        }
    }
}
