//! Tests a CI job that has only a reusable token and an address.

use std::process::{Command, Stdio};

use serde_json::Value;
use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Cluster, Output, eventually};

use super::Laptop;

/// Returns `swarmctl` for a job without a home directory.
fn job(cluster: &Cluster, token: &str, host: &str, arguments: &str) -> Command {
    let mut command = Laptop::new(cluster, "job").command(arguments);
    command.env_remove("HOME").env_remove("XDG_CONFIG_HOME").current_dir(cluster.directory());
    command.env("SWARMCTL_TOKEN", token).env("SWARM_HOST", host);
    command
}

#[test]
fn a_token_works_without_files_through_a_follower_until_it_is_revoked() {
    let cluster = Cluster::with_managers(2, 2);
    let follower = 3 - cluster.wait_leader(1);
    // Nothing listens at the first address.
    let host = format!("{0}:1,{0}", cluster.address(follower));
    let run = |token: &str, arguments: &str| Output::of(&mut job(&cluster, token, &host, arguments));
    let token = cluster.ctl_ok("token create ci --stack shop");
    let admin = cluster.ctl_ok("token create root --role admin");
    assert!(token.starts_with("SWMAPI-1-") && token.lines().count() == 1, "{token}");

    run(&token, "service ls").assert_code(0);
    run(&token, "cluster operator ls").assert_exit(5, "you are ci (deployer)");
    run(&admin, "cluster operator-token").assert_exit(5, "cannot grant access");
    run("", "service ls").assert_exit(64, "is set but empty");
    Output::of(cluster.ctl_command(1, "node ls").env("SWARMCTL_TOKEN", ""))
        .assert_exit(0, "runs as the admin of the local socket");
    run(&super::token(&cluster, "ann", "admin", &[]), "service ls").assert_exit(64, "single-use");
    let foreign = format!("SWMAPI-1-{}{}", "1".repeat(50), &token["SWMAPI-1-".len() + 50..]);
    run(&foreign, "service ls").assert_exit(5, "belongs to another cluster");
    let expired = cluster.ctl_ok("token create old --ttl 1ms");
    cluster.wait_stdout("token ls --filter name=old", |listed| listed.contains("expired"));
    run(&expired, "service ls").assert_exit(5, "the token old has expired");
    cluster.write(
        "compose.yaml",
        "name: shop\nservices: {web: {image: web, command: ['${SWARMCTL_TOKEN:-hidden}']}}",
    );
    let config = run(&token, "stack config");
    assert!(config.stdout.contains("hidden"), "{config:?}");

    let listed: Value =
        serde_json::from_str(&cluster.ctl_ok("token ls --filter name=ci --format json")).unwrap();
    assert_eq!(listed["Stacks"][0], "shop", "{listed}");
    assert_ne!(listed["LastUsed"], "never", "{listed}");

    cluster.ctl_ok("cluster ca --rotate");
    eventually("the token works with the new root", || {
        let output = run(&token, "service ls");
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });

    let log = cluster.directory().join("followed");
    let mut following = job(&cluster, &admin, &host, "events -f --since 0");
    following.stdout(std::fs::File::create(&log).expect("a file")).stderr(Stdio::piped());
    let following = following.spawn().expect("swarmctl runs");
    eventually("the stream is open", || {
        let seen = std::fs::read_to_string(&log).unwrap_or_default();
        if seen.contains("stacks shop") { Ok(()) } else { Err(seen) }
    });
    cluster.ctl("token rm root").assert_exit(0, "had the admin role");
    let ended = following.output_bounded().expect("it ends");
    assert_eq!(ended.status.code(), Some(5), "{ended:?}");
    run(&admin, "service ls").assert_exit(5, "was revoked");
    cluster.finish();
}

#[test]
fn removed_data_can_be_recovered_only_in_its_scope() {
    let cluster = Cluster::start(1).with_busybox();
    let host = cluster.address(1).to_string();
    let run = |token: &str, arguments: &str| Output::of(&mut job(&cluster, token, &host, arguments));
    let [owner, wider, other] = ["owner --stack shop", "wider --stack 'sh*'", "other --stack blog"]
        .map(|it| cluster.ctl_ok(&format!("token create {it}")));
    run(&owner, "volume create shop_db").assert_code(0);
    cluster.ctl_ok("run --mount source=shop_db,target=/db busybox:1 touch /db/orders");
    cluster.wait_stdout("volume ls -q --filter dangling=true", |it| it.contains("shop_db"));
    run(&owner, "volume rm shop_db").assert_exit(0, "to undo: swarmctl volume undo");
    for token in [wider, other, cluster.ctl_ok("token create later --stack shop")] {
        assert!(!run(&token, "volume trash --purge --force").stdout.contains("shop"));
        run(&token, "volume undo shop_db").assert_error("the trash has no data");
    }
    run(&owner, "volume undo --stack shop").assert_code(0);
    assert!(run(&owner, "volume export shop_db").stdout.contains("orders"));
    cluster.ctl_ok("cluster update --trash-retention 0");
    run(&owner, "volume rm shop_db").assert_exit(0, "was purged");
    cluster.ctl("volume undo shop_db").assert_error("the trash has no data");
    cluster.finish();
}
