//! Tests that a deployment's start failure is reported all the way from the container runtime to `stack history`.

use serde_json::Value;
use swarm_tests::e2e::Cluster;

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_missing_command_fails_at_the_first_attempt_and_the_history_shows_it() {
    let cluster = Cluster::start(1).with_busybox();
    let file = cluster.path("compose.yml");
    let up = |command: &str| {
        let service = format!(
            "image: busybox:1, init: true, command: {command}, deploy: {{update_config: {{monitor: 1s}}}}"
        );
        std::fs::write(&file, format!("{{name: shop, services: {{web: {{{service}}}}}}}"))
            .expect("the file is written");
        cluster.ctl(&["up", "-f", &file])
    };
    up("pyhton").assert_exit(1, "slot 1: command not found: \"pyhton\"");
    assert_eq!(up("sleep 1d").code, 0);
    assert_eq!(up("/etc").code, 4);

    let history = cluster.ctl_ok("stack history --format json shop");
    let rows: Vec<Value> =
        history.lines().map(|line| serde_json::from_str(line).expect("a line is JSON")).collect();
    let outcomes: Vec<_> = rows.iter().map(|row| row["Outcome"].as_str()).collect();
    assert_eq!(outcomes, ["succeeded", "failed", "succeeded", "failed"].map(Some), "{history}");
    assert!(rows[0]["Automatic"] == true && rows[0]["By"] == "the managers", "{history}");
    assert!(rows[1]["Reason"].as_str().is_some_and(|it| it.contains("cannot execute \"/etc\"")), "{history}");
    cluster.finish();
}
