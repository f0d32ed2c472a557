//! Builds and stores images in a cluster with two architectures. `tests/sim/tests/it/platforms.rs` tests the placement rules.

use swarm_tests::e2e::{Cluster, Options, binary, busybox_image};

const OWN: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
const OTHER: &str = if cfg!(target_arch = "aarch64") { "amd64" } else { "arm64" };

/// Node 2 runs a copy of `swarmd` in which the names of the two architectures are exchanged.
fn mixed_cluster() -> Cluster {
    let mut cluster =
        Cluster::with(Options { nodes: 2, spares: 1, registry: true, ..Options::default() }).with_busybox();
    let copy = cluster.path("other-swarmd");
    let exchange = r#"s/a(md|rm)6/$1 eq "md" ? "arm6" : "amd6"/ge"#;
    cluster.run_on(
        1,
        &format!("perl -0777pe '{exchange}' '{}' >'{copy}'; chmod +x '{copy}'", binary("swarmd").display()),
    );
    cluster.install(2, copy.as_ref());
    cluster.kill_and_restart(2);
    cluster.join(2, &cluster.join_token("worker"));
    cluster.wait_node(2, "Ready");
    // The node's description is committed after its session has opened.
    let architecture = "node inspect --format {{.Description.Platform.Architecture}} node-2";
    cluster.wait_output(1, architecture, |it| it.code == 0 && !it.stdout.trim().is_empty());
    cluster
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_image_is_built_and_stored_for_each_platform_that_its_service_may_run_on() {
    let cluster = mixed_cluster();
    std::fs::create_dir_all(cluster.path("shop/files")).unwrap();
    cluster.write("shop/files/page", "");
    cluster.write("shop/root.tar", &busybox_image("busybox:1").layers[0]);
    let portable =
        "FROM scratch\nADD root.tar /\nARG TARGETARCH\nRUN echo $TARGETARCH >/arch\nCMD sleep 1d\n";
    let up = |dockerfile: &str, name: &str, keys: &str| {
        cluster.write("shop/Dockerfile", dockerfile);
        let file = cluster.write(
            "shop/compose.yaml",
            format!("{{name: shop, services: {{{name}: {{build: ., stop_signal: KILL, {keys}}}}}}}"),
        );
        cluster.ctl(&format!("up --settle 0 -f '{file}'"))
    };
    let built_for = |service: &str, count| {
        let mut tasks = cluster.wait_running(service, count);
        tasks.sort_by_key(|it| it.node.clone());
        Vec::from_iter(
            tasks.iter().map(|it| cluster.ctl_ok(&format!("exec {} cat /arch", it.id)).trim().to_owned()),
        )
    };
    up(portable, "all", "deploy: {mode: global}").assert_code(0);
    assert_eq!(built_for("shop_all", 2), [OWN, OTHER]);
    up(portable, "all", "deploy: {mode: global}").assert_exit(0, "up to date");
    cluster.ctl_ok("node update --availability pause node-2");
    let unchanged = up(portable, "all", "deploy: {mode: global}");
    ["keeps its earlier build", "up to date"].iter().for_each(|it| unchanged.assert_exit(0, it));
    let listed = cluster.write(
        "shop/listed.yaml",
        "{name: shop, services: {all: {build: {context: ., platforms: [linux/amd64, linux/arm64]}, stop_signal: KILL, deploy: {mode: global}}}}",
    );
    cluster.ctl(&format!("up --settle 0 -f '{listed}'")).assert_exit(0, "keeps its earlier build");
    cluster.ctl_ok("node update --availability active node-2");
    up(portable, "db", &format!("platform: linux/{OTHER}, volumes: ['./files:/data']")).assert_code(0);
    assert_eq!(built_for("shop_db", 1), [OTHER]);
    up(portable, "db", "volumes: ['./files:/data']").assert_code(0);
    cluster.ctl_ok("node update --availability pause node-2");
    up(portable, "db", "volumes: ['./files:/data']").assert_exit(0, "up to date");
    up(&format!("{portable}ENV V=2"), "db", "volumes: ['./files:/data']").assert_exit(1, "--no-build");
    cluster.ctl_ok("node update --availability active node-2");
    up("FROM busybox:1", "db", "volumes: ['./files:/data']").assert_exit(1, &format!("linux/{OTHER}"));
    let listed = cluster.write(
        "shop/listed.yaml",
        "{name: shop, services: {db: {build: {context: ., platforms: [linux/amd64, linux/arm64]}, stop_signal: KILL, volumes: ['./files:/data']}}}",
    );
    cluster.ctl(&format!("up --settle 0 -f '{listed}'")).assert_exit(1, &format!("linux/{OTHER}"));
    assert_eq!(built_for("shop_db", 1), [OTHER]);
    let per_platform = format!("{portable}COPY $TARGETARCH /script\nRUN sh /script");
    cluster.write(&format!("shop/{OWN}"), "true");
    for (script, expected) in [("true", ""), ("false", "will not run on")] {
        cluster.write(&format!("shop/{OTHER}"), script);
        up(&per_platform, "web", "scale: 0").assert_exit(0, expected);
    }
    up("FROM busybox:1", "web", "scale: 2").assert_exit(0, &format!("will not run on linux/{OTHER}"));
    assert!(cluster.wait_running("shop_web", 2).iter().all(|it| it.node == "node-1"));

    let (name, archive) = (format!("{}/both:1", cluster.registry().host()), cluster.path("both.tar"));
    cluster.ctl_ok(&format!("image tag shop-all {name}"));
    cluster.ctl_ok(&format!("image save -o '{archive}' {name}"));
    cluster.ctl_ok(&format!("image push {name}"));
    for (service, command) in
        [("loaded", format!("image load -i '{archive}'")), ("pulled", format!("image pull {name}"))]
    {
        cluster.ctl_ok(&format!("image rm --force {name}"));
        cluster.ctl_ok(&command);
        cluster.ctl_ok(&format!("service create --name {service} --mode global --stop-signal KILL {name}"));
        assert_eq!(built_for(service, 2), [OWN, OTHER]);
    }
}
