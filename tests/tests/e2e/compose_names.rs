//! Names that Compose accepts and Docker Swarm does not.

use swarm_tests::e2e::Cluster;

const LONG_NAME: &str = "a-service-whose-name-is-too-long-once-the-stack-name-is-added";

#[test]
#[ignore = "long; run tools/test --all long"]
fn services_networks_and_configs_have_any_name_that_compose_accepts() {
    let cluster = Cluster::start(1).with_busybox();
    let names = ["app", "app.test", "app.1", "_db_", LONG_NAME];
    let service = |name: &&str| {
        format!(
            "  {name}: {{image: 'busybox:1', init: true, hostname: 'is-{}', networks: [net.a-], configs: [conf_]}}\n",
            name.len()
        )
    };
    let services: String = names.iter().map(service).collect();
    let compose =
        format!("services:\n{services}networks: {{net.a-: {{}}}}\nconfigs: {{conf_: {{content: text}}}}\n");
    let file = cluster.write("compose.yml", compose);
    cluster.ctl_ok(&["stack", "deploy", "-c", &file, "shop-"]);

    let read =
        |task: &str, path: &str| cluster.ctl_ok(&["exec", task, "busybox", "cat", path]).trim().to_owned();
    for name in names {
        assert_eq!(read(&format!("shop-_{name}"), "/etc/hostname"), format!("is-{}", name.len()));
        cluster.wait_output(
            1,
            &["exec", "shop-_app", "busybox", "nslookup", "-type=a", &format!("{name}.")],
            |output| output.stdout.contains("Name:"),
        );
    }
    assert_eq!(read("shop-_app.test.1", "/etc/hostname"), "is-8");
    assert_eq!(read("shop-_app.1.1", "/conf_"), "text");
    cluster.finish();
}
