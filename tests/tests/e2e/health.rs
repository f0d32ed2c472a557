//! Tests health checks: which tasks get requests, and how unhealthy tasks are replaced.

use serde_json::{Value, json};
use swarm_tests::e2e::{Archive, Cluster, DemoLoad, busybox_image, demo_image, eventually, get};

/// An image with the demo server, a shell, and the health check command `line`.
fn server_image(version: &str, line: &str) -> Archive {
    let mut image = demo_image(&format!("demo:{version}"), version);
    image.layers.extend(busybox_image("").layers);
    image.env.push("PATH=/bin".to_owned());
    let second = 1_000_000_000_u64;
    image.healthcheck = json!({ "Test": ["CMD-SHELL", line], "Interval": second / 2, "Retries": 2 });
    image
}

fn cluster(images: &[Archive]) -> Cluster {
    let cluster = Cluster::start(2);
    for image in images {
        cluster.load(image);
    }
    cluster
}

#[test]
fn an_update_to_an_unhealthy_version_rolls_back_and_loses_no_request() {
    let cluster =
        cluster(&[server_image("1", "! test -e /sick"), server_image("bad", "echo no database; exit 1")]);
    cluster.ctl_ok("service create --name web --replicas 2 -p 8080:80 demo:1");
    let load = DemoLoad::start(cluster.endpoint(2, 8080), 4);
    let output = cluster.ctl("service update --image demo:bad web");
    assert_ne!(output.code, 0, "{output:?}");
    let printed = format!("{}{}", output.stdout, output.stderr);
    let expected = "not healthy within 1s: exit code 1: no database";
    assert!(printed.contains(expected), "{printed}{}", cluster.logs());
    assert!(get(cluster.endpoint(1, 8080)).contains("version=1"));
    let text = load.finish();
    assert!(!text.contains("version=bad"), "{text}");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_task_that_becomes_unhealthy_gets_no_requests_and_is_replaced() {
    let cluster = cluster(&[server_image("1", "! test -e /sick || { echo sick; exit 4; }")]);
    cluster.ctl_ok("service create --name web --replicas 2 -p 8080:80 --restart-delay 100ms demo:1");
    let load = DemoLoad::start(cluster.endpoint(2, 8080), 4);
    let victim = cluster.running("web").remove(0);
    std::fs::write(format!("/proc/{}/root/sick", cluster.pid(&victim.id)), "").expect("its file system");
    let ended = eventually("it has ended", || {
        let tasks = cluster.tasks("web");
        let ended = tasks.iter().find(|task| task.id == victim.id && task.state == "Failed").cloned();
        ended.ok_or_else(|| format!("{tasks:?}"))
    });
    // Only the prefix is compared, because the error also reports whether the slot waits for a restart.
    assert!(ended.error.starts_with("unhealthy: exit code 4: sick"), "{ended:?}");
    let running = cluster.wait_running("web", 2);
    assert!(running.iter().all(|task| task.id != victim.id), "{running:?}");
    load.finish();
    let health = |task: &str| -> Value {
        let text = cluster.ctl_ok(&["task", "inspect", task]);
        serde_json::from_str::<Value>(&text).expect("JSON")[0]["Status"]["Health"].clone()
    };
    assert_eq!(health(&running[0].id)["Status"], "healthy");
    let log = &health(&victim.id)["Log"];
    assert_eq!((&log[4]["ExitCode"], &log[4]["Output"]), (&json!(4), &json!("sick\n")), "{log}");
    cluster.finish();
}
