//! Tests loading images, pulling from a real registry, peer distribution, and the rejection of invalid archives.

use std::collections::BTreeSet;

use swarm_tests::e2e::{Archive, Cluster, Options, append, busybox_image, demo_image, get};

#[test]
#[ignore = "long; run tools/test --all long"]
fn loaded_images_run_on_every_node_and_are_protected_while_used() {
    let cluster = Cluster::start(2);
    let path = busybox_image("shop/box:1").write(cluster.directory()).display().to_string();
    assert!(cluster.ctl_ok(&["image", "load", "-i", &path]).contains("shop/box:1"));
    assert!(cluster.ctl_ok("image ls").contains("shop/box"));
    cluster.ctl_ok("service create --name a --replicas 4 shop/box:1");
    cluster.ctl_fails("image rm shop/box:1", 1, "a");
    cluster.ctl_ok("service rm a");
    cluster.ctl_ok("image rm shop/box:1");
    assert_eq!(cluster.ctl_ok("image ls -q"), "");
    cluster.finish();
}

#[test]
fn bad_archives_are_refused_and_leave_nothing() {
    let cluster = Cluster::start(1);
    let load = |name: &str, bytes: &[u8], message: &str| {
        let path = cluster.directory().join(name);
        std::fs::write(&path, bytes).expect("written");
        cluster.ctl_fails(&format!("image load -i '{}'", path.display()), 1, message);
        assert_eq!(cluster.ctl_ok("image ls -q"), "", "{name} left something");
    };
    let good = busybox_image("box:1").bytes();
    load("garbage", b"this is no archive at all, it only has some text in it", "archive");
    load("empty", b"", "archive");
    load("truncated", &good[..good.len() / 2], "");
    let mut flipped = good.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 0xff;
    load("flipped", &flipped, "sha256");
    cluster.ctl_fails("image load -i /nonexistent.tar", 1, "/nonexistent.tar");

    // Layers with paths outside the root are rejected during unpacking at the latest, and modify nothing.
    let canary = cluster.directory().join("canary");
    for (name, entry) in [("dots:1", "../../../../../../canary"), ("absolute:1", "/canary")] {
        let mut layer = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(4);
        header.set_mode(0o644);
        let path = entry.as_bytes();
        header.as_mut_bytes()[..path.len()].copy_from_slice(path);
        header.set_cksum();
        layer.append(&header, &b"evil"[..]).expect("memory");
        append(&mut layer, "bin/x", b"x", 0o755);
        let archive = Archive {
            name: name.to_owned(),
            entrypoint: vec!["/bin/x".to_owned()],
            command: Vec::new(),
            env: Vec::new(),
            healthcheck: serde_json::Value::Null,
            layers: vec![layer.into_inner().expect("memory")],
        };
        let path = archive.write(cluster.directory()).display().to_string();
        let loaded = cluster.ctl(&["image", "load", "-i", &path]);
        if loaded.code == 0 {
            cluster.ctl(&format!("service create --name evil --restart-condition none --timeout 20s {name}"));
            cluster.ctl("service rm evil");
        }
        assert!(!canary.exists() && !std::path::Path::new("/canary").exists());
    }
    cluster.finish();
}

#[test]
fn images_are_pulled_from_a_registry() {
    let cluster = Cluster::with(Options { nodes: 2, registry: true, ..Options::default() });
    let registry = cluster.registry();
    registry.push("shop/web", "1", &demo_image("unused:1", "1"));
    let host = registry.host();
    let image = format!("{host}/shop/web:1");

    // Each node pulls the image directly from the registry.
    cluster.ctl_ok(&format!("service create --name web --replicas 2 -p 8080:80 {image}"));
    assert!(get(cluster.endpoint(2, 8080)).contains("version=1"));
    assert!(
        cluster.ctl_ok("service inspect web").contains("@sha256:"),
        "the tag is resolved once, for all tasks"
    );
    cluster.ctl_fails(&format!("service create --name no {host}/shop/web:9"), 1, "shop/web:9");
    cluster.ctl_fails(&format!("service create --name no {host}/none/such:1"), 1, "none/such");

    // `image pull` copies the image into the cluster's image store.
    assert!(cluster.ctl_ok(&["image", "pull", &image]).contains("sha256:"));
    assert!(cluster.ctl_ok("image ls").contains("shop/web"));
    cluster.ctl_fails(&format!("image pull {host}/shop/web:9"), 1, "shop/web:9");
    cluster.finish();
}

#[test]
fn nodes_fetch_images_from_their_peers() {
    let mut cluster = Cluster::with(Options { nodes: 4, registry: true, ..Options::default() });
    let mut archive = busybox_image("unused:1");
    let mut layer = tar::Builder::new(Vec::new());
    // Incompressible content that spans several chunks.
    let content: Vec<u8> =
        (0..200_000u64).flat_map(|it| (it * it).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()).collect();
    append(&mut layer, "content", &content, 0o644);
    archive.layers.push(layer.into_inner().expect("memory"));
    let layers = cluster.registry().push("box", "1", &archive);
    let image = format!("{}/box:1", cluster.registry().host());
    cluster.ctl_ok(&format!("service create --name box --replicas 3 --replicas-max-per-node 1 {image}"));
    for layer in &layers {
        assert_eq!(cluster.registry().downloads(layer), 1, "one node has it from the registry");
    }

    // Peer distribution must work without the registry, and after a manager restart has cleared its in-memory state.
    cluster.stop_registry();
    cluster.restart_daemon(1);
    cluster.wait_running("box", 3);
    cluster.ctl_ok("service scale box=4");
    let nodes: BTreeSet<String> = cluster.tasks("box").into_iter().map(|task| task.node).collect();
    assert_eq!(nodes.len(), 4, "{nodes:?}");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn nodes_fetch_only_the_changed_parts_of_a_layer() {
    let cluster = Cluster::start(3);
    cluster.load(&busybox_image("base:1"));
    let source = cluster.directory().join("source");
    std::fs::create_dir(&source).expect("a directory");
    let write = |name: &str, content: &[u8]| std::fs::write(source.join(name), content).expect("written");
    for number in 0..100u64 {
        // Incompressible content.
        let mix =
            |it: u64| (it + number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31).wrapping_mul(it | 1);
        let content: Vec<u8> = (0..5_000).flat_map(|it| mix(it).to_be_bytes()).collect();
        write(&format!("file-{number}"), &content);
    }
    write("line", b"one");
    write("Dockerfile", b"FROM base:1\nCOPY . /srv\n");
    let path = source.display().to_string();
    cluster.ctl_ok(&format!("image build -q -t web '{path}'"));
    cluster.ctl_ok("service create --name web --replicas 3 --replicas-max-per-node 1 web");
    write("line", b"another");
    cluster.ctl_ok(&format!("image build -q --deploy web '{path}'"));
    for number in 1..=3 {
        let log = std::fs::read_to_string(cluster.log(number)).expect("a log");
        let line = log.lines().find(|line| line.contains("pulled only the changed parts of an image layer"));
        let figure = |name: &str| -> u64 {
            let text = line.and_then(|line| line.split(name).nth(1)).expect("a figure");
            text.split(' ').next().and_then(|figure| figure.parse().ok()).expect("a number")
        };
        let (size, fetched) = (figure(" bytes="), figure(" fetched="));
        assert!(size > 2_000_000 && (1..size / 4).contains(&fetched), "node {number}: {fetched} of {size}");
        let deltas = std::fs::read_dir(cluster.data(number).join("agent/images/layers/notes/deltas"));
        assert_eq!(deltas.expect("a delta").count(), 1, "node {number} has unpacked only that");
    }
    let logs = (2..=3).map(|number| std::fs::read_to_string(cluster.log(number)).expect("a log"));
    let logs: String = logs.collect();
    let sent = logs.lines().filter(|line| line.contains("uploaded missing image layers"));
    let sent: Vec<u64> =
        sent.filter_map(|it| it.split(" bytes=").nth(1)?.split(' ').next()?.parse().ok()).collect();
    assert!(matches!(sent[..], [whole, changed] if changed < whole / 4), "the manager got no more: {sent:?}");
    // Build on top of a delta, whose blob may not be written yet.
    std::fs::remove_file(source.join("file-7")).expect("removed");
    cluster.ctl_ok(&format!("image build -q --deploy web '{path}'"));
    let check = "FROM web\nRUN test \"$(cat /srv/line)\" = another -a -e /srv/file-8 -a ! -e /srv/file-7\n";
    write("Dockerfile", check.as_bytes());
    cluster.ctl_ok(&format!("image build -q -t on-top '{path}'"));
    cluster.finish();
}
