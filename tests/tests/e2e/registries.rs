//! Tests a private registry: the cluster logs in once, and every node can pull.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use swarm_test_support::run_bounded;
use swarm_tests::e2e::{Cluster, Laptop, Options, Registry, USER, demo_image, eventually, get, try_get};

use crate::secrets::{files_containing, with_input};

#[test]
fn the_cluster_logs_in_once_and_every_node_pulls() {
    let cluster = Cluster::with_managers(3, 2);
    let registry = Registry::start_private(cluster.network(), 1, cluster.directory());
    let (host, (user, password)) = (registry.host(), USER);
    let (image, ca) = (format!("{host}/shop/web:1"), cluster.path("private.pem"));

    // An image in the store can be tagged, and pushed once the cluster is logged in to the registry.
    cluster.load(&demo_image("web:1", "1"));
    cluster.ctl_ok(&["image", "tag", "web:1", &image]);
    cluster.ctl_fails(&["registry", "login", "-u", user, "-p", password, &host], 1, "--ca FILE");
    let guess = format!("registry login -u {user} -p guess --ca '{ca}' {host}");
    cluster.ctl_fails(&guess, 1, "refuses this user");
    assert_eq!(cluster.ctl_ok("registry ls -q"), "", "what was refused is not kept");
    cluster.ctl_ok(&["registry", "update", "--ca", &ca, &host]);
    cluster.ctl_fails(&["image", "push", &image], 1, "registry login");
    let mut login = cluster.ctl_command(2, &["registry", "login", &host]);
    set_up_docker_login(&mut login, cluster.directory(), &host);
    let login = run_bounded(&mut login).expect("swarmctl runs");
    let printed = String::from_utf8_lossy(&login.stdout);
    assert!(login.status.success() && printed.contains("Using the credentials of ann"), "{login:?}");
    let pushed = cluster.ctl_ok(&["image", "push", &image]);
    assert!(pushed.contains("@sha256:"), "{pushed}");

    // The image can also be saved to an archive.
    let saved = cluster.path("saved.tar");
    cluster.ctl_at(2, &["image", "save", "-o", &saved, "web:1"]).assert_code(0);
    cluster.ctl_ok("image prune --force");
    assert_eq!(cluster.ctl_ok("image ls -q"), "");

    // Each node pulls the image, and no node stores the password on disk.
    cluster.ctl_ok(&format!("service create --name web --replicas 3 -p 8080:80 {image}"));
    assert!(get(cluster.endpoint(2, 8080)).contains("version=1"));
    let shown = [
        cluster.ctl_ok("registry ls --format json"),
        cluster.ctl_ok("service inspect web"),
        cluster.ctl_ok("events --format json"),
    ];
    assert!(shown[0].contains(user) && shown[2].contains(&host), "{shown:?}");
    assert!(!shown.concat().contains(password), "{shown:?}");
    assert_eq!(files_containing(cluster.directory(), &[password]), [""; 0]);

    // After a logout, pulls fail and running tasks continue.
    cluster.ctl_ok(&["registry", "logout", &host]);
    cluster.ctl_fails(&["image", "pull", &image], 1, "credentials are missing");
    with_input(&cluster, 2, &format!("registry login -u {user} --password-stdin {host}"), password);
    cluster.ctl_ok(&["image", "pull", &image]);

    cluster.ctl_ok(&["image", "load", "-i", &saved]);
    let id = cluster.ctl_ok("image ls -q --filter name=web");
    let inspected = cluster.ctl_ok(&["image", "inspect", &id.trim()[..20]]);
    assert!(inspected.contains("VERSION=1") && inspected.contains("web:1"), "{inspected}");
    assert!(pushed.contains(id.trim()), "saved, loaded, pushed and pulled, it is the same image");
    assert!(cluster.ctl_ok("image history web:1").starts_with("IMAGE"));
    drop(registry);
    cluster.finish();
}

/// Simulates `docker login` with a credential helper, which stores no password on disk.
fn set_up_docker_login(swarmctl: &mut Command, directory: &Path, host: &str) {
    let helper = directory.join("docker-credential-test");
    let script = format!(
        r#"#!/bin/sh
[ "$1 $(cat)" = "get {host}" ] && printf '{{"Username": "%s", "Secret": "%s"}}' "$LOGIN" "$SECRET"
"#
    );
    std::fs::write(&helper, script).expect("a file");
    std::fs::set_permissions(&helper, Permissions::from_mode(0o755)).expect("it can be run");
    let config = format!("{{\"credHelpers\": {{\"{host}\": \"test\"}}}}");
    std::fs::write(directory.join("config.json"), config).expect("a file");
    let path = format!("{}:{}", directory.display(), std::env::var("PATH").unwrap_or_default());
    swarmctl.env("DOCKER_CONFIG", directory).env("PATH", path).env("LOGIN", USER.0).env("SECRET", USER.1);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn the_leader_renews_a_login_with_the_helper_that_an_admin_chose() {
    /// A password in ECR's format: `{"expiration":1700000000}` in base64.
    const EXPIRED: &str = "eyJleHBpcmF0aW9uIjoxNzAwMDAwMDAwfQ==";
    let cluster = Cluster::with(Options { nodes: 1, registry: true, ..Options::default() });
    let host = cluster.registry().host();
    // This directory is in the PATH of the daemon, and not in that of swarmctl.
    let helper = cluster.directory().join("1.bin/docker-credential-mock");
    let script = format!(
        r#"#!/bin/sh
if [ -e "$0.ran" ]; then user=renewed secret=new-password; else user=first secret={EXPIRED}; fi
touch "$0.ran"
[ "$1 $(cat)" = "get {host}" ] && printf '{{"Username": "%s", "Secret": "%s"}}' $user $secret
"#
    );
    std::fs::write(&helper, script).expect("a file");
    std::fs::set_permissions(&helper, Permissions::from_mode(0o755)).expect("it can be run");
    let login = |name: &'static str| ["registry", "login", "--credential-helper", name, host.as_str()];

    let deployer = Laptop::connect(&cluster, "dora", "deployer");
    deployer.fails(&login("mock"), 5, "requires the admin role");
    for invalid in ["", "dir/mock", "mock get"] {
        cluster.ctl_fails(&login(invalid), 1, "invalid name");
    }
    cluster.ctl_fails(&login("missing"), 1, "install it in the PATH of swarmd");
    assert!(!helper.with_extension("ran").exists());

    cluster.ctl_ok(&login("mock"));
    cluster.wait_stdout("registry ls --format {{.User}}/{{.CredentialHelper}}", |listed| {
        listed.trim() == "renewed/mock"
    });
    assert!(!cluster.logs().contains("new-password"));
    cluster.ctl_ok(&["registry", "logout", &host]);
    assert_eq!(cluster.ctl_ok("registry ls -q"), "", "logout removes the helper");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn services_follow_their_tags() {
    let mut cluster = Cluster::with(Options { nodes: 1, registry: true, ..Options::default() });
    let load = |version: &str| {
        cluster.load(&demo_image("web:1", version));
    };
    let push = |version: &str| cluster.registry().push("shop/web", "1", &demo_image("unused:1", version));
    load("1");
    push("1");
    let remote = format!("{}/shop/web:1", cluster.registry().host());
    for (name, port, image) in [("own", "8080:80", "web:1"), ("remote", "8081:80", &remote)] {
        cluster.ctl_ok(&format!("service create --name {name} --follow-tag -p {port} {image}"));
    }
    wait_for_version(&cluster, 8080, "1");
    load("2");
    wait_for_version(&cluster, 8080, "2");
    // An operator's rollback stays in effect until the tag changes again.
    cluster.ctl_ok("service rollback own");
    wait_for_version(&cluster, 8080, "1");
    cluster.ctl_ok("image tag web:1 other:1");
    load("3");
    wait_for_version(&cluster, 8080, "3");
    let revision = cluster.ctl_ok("service inspect --format {{.Revision}} own");
    assert_eq!(revision.trim(), "4", "created, followed, rolled back, followed");

    cluster.load(&demo_image("never:1", "4"));
    let pinned = format!("web:1@{}", cluster.ctl_ok("image ls -q 'nev*'").trim());
    cluster.ctl_fails(&format!("service update --image {pinned} own"), 1, "add --follow-tag=false");

    // Registries are polled every minute, and immediately by a new leader.
    wait_for_version(&cluster, 8081, "1");
    push("2");
    cluster.kill_and_restart(1);
    wait_for_version(&cluster, 8081, "2");
    cluster.ctl_ok(&["image", "pull", &remote]);
    let created = cluster.ctl(&format!("service create -d --replicas 0 {remote}"));
    created.assert_stderr("using the cluster's copy of");
    cluster.finish();
}

fn wait_for_version(cluster: &Cluster, port: u16, version: &str) {
    eventually(&format!("version {version} answers"), || {
        let response = try_get(cluster.endpoint(1, port)).unwrap_or_else(|error| error);
        if response.contains(&format!("version={version}")) { Ok(()) } else { Err(response) }
    });
}
