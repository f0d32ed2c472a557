//! `cluster create`, `node add`, `cluster upgrade`, `cluster maintain` and contexts over SSH.

use std::fs;
use std::process::{Command, Stdio};

use swarm_tests::e2e::{Output, Servers, binary, demo_image, eventually, get, poll_until, try_get};

const ACCEPT_HOST_KEYS: &str = "--accept-new-host-keys";

fn nodes(servers: &Servers) -> Vec<String> {
    let nodes = servers.laptop.ok("node ls --format '{{.Hostname}} {{.Status}} {{.ManagerStatus}}'");
    nodes.lines().map(|line| line.trim().replace("Leader", "Reachable")).collect()
}

fn deploy(servers: &Servers) {
    let image = demo_image("demo:1", "1").write(servers.cluster.directory());
    servers.laptop.ok(&["image", "load", "-i", image.to_str().unwrap()]);
    let file = servers.path("compose.yaml");
    fs::write(&file, "services: {web: {image: 'demo:1', ports: ['8080:80'], deploy: {replicas: 3}}}")
        .unwrap();
    servers.laptop.ok(&["up", "-f", file.to_str().unwrap()]);
    eventually("the service responds", || try_get(servers.cluster.endpoint(1, 8080)));
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_interrupted_create_is_completed_by_running_it_again() {
    let servers = Servers::start(4).with_fast_checksums();
    let (laptop, package) = (&servers.laptop, servers.package(1));
    laptop.fails(&["cluster", "create", &package, "s1"], 6, "Host key verification failed");
    laptop.fails(
        &format!("cluster create {ACCEPT_HOST_KEYS} '{package}' s1 root@s1"),
        1,
        "another node has the host name",
    );
    assert!(!servers.local_path(1, "bin").exists());

    let create = ["cluster", "create", ACCEPT_HOST_KEYS, &package, "s1", "s2", "s3"];
    for step in ["uploading", "s2: joining"] {
        let log = servers.path("create.log");
        let mut child = laptop
            .command(&create)
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        poll_until(step, || fs::read_to_string(&log).unwrap(), |text| text.contains(step));
        child.kill().unwrap();
        child.wait().unwrap();
    }
    let first = servers.daemon_pid(1);
    laptop.ok(&create);
    assert_eq!(servers.daemon_pid(1), first);
    let create_again = format!("cluster create {ACCEPT_HOST_KEYS} '{package}' s4");
    laptop.fails(&create_again, 1, "context \"swarm\" already exists");
    laptop.fails(&format!("cluster create --name b '{package}' s4 s2"), 1, "already a node of cluster");
    assert!(!servers.local_path(4, "bin").exists());
    let nft = |script: &str| servers.shell(&format!("ssh -F config s4 /usr/sbin/nft \"'{script}'\""));
    nft("table inet wall { chain input { type filter hook input priority 0; udp dport 14789 drop; }; }");
    // The `timeout` of uutils limits uploads to 5 MB/s, which is too slow for both unstripped programs.
    let source = if Servers::has_other_tools() { format!("'{package}'") } else { String::new() };
    laptop.fails(&format!("node add --timeout 10s {source} s4"), 1, "cannot exchange container traffic");
    nft("delete table inet wall");
    assert_eq!(laptop.ok("node add s4"), "s4\n");
    laptop.fails("node add --role manager s4", 1, "swarmctl node promote s4");
    assert_eq!(
        nodes(&servers),
        ["s1 Ready Reachable", "s2 Ready Reachable", "s3 Ready Reachable", "s4 Ready"]
    );
    deploy(&servers);
    assert!(!fs::read_to_string(servers.path("commands")).unwrap().contains("SWMTKN"));

    laptop.fails("cluster leave --force", 64, "swarmctl -H ssh://");
    assert_eq!(laptop.ok("-H ssh://s4 cluster info --format {{.Role}}"), "worker\n");
    laptop.ok("context create b --ssh s4,s1,s2");
    servers.shell(&format!("kill -KILL {first}"));
    eventually("the context skips the worker and the dead manager", || {
        let output = laptop.ctl("--context b service ls");
        if output.stdout.contains("ssh_web") { Ok(()) } else { Err(output.stderr) }
    });
    assert!(laptop.ok("context ls").contains("ssh://s2, ssh://s4, ssh://s1"));

    let address = servers.cluster.address(2);
    servers.shell(&format!(
        "ssh-keygen -q -t ed25519 -N '' -f other; echo {address} $(cat other.pub) >known_hosts"
    ));
    laptop.fails(&["cluster", "upgrade", ACCEPT_HOST_KEYS, &package, "s2"], 6, "IDENTIFICATION HAS CHANGED");
}

#[test]
fn an_upgrade_keeps_tasks_and_stops_at_the_first_unhealthy_node() {
    let servers = Servers::start(3).with_launcher().with_boot_ids();
    let laptop = &servers.laptop;
    laptop.ok(&["cluster", "create", ACCEPT_HOST_KEYS, &servers.package(1), "s1", "s2", "s3"]);
    let logins = || ["s1", "s2", "s3"].map(|server| servers.logins(server));
    assert_eq!(logins(), [1; 3]);
    laptop.ok("cluster update --autolock=true");
    deploy(&servers);
    let tasks = || laptop.ok("service ps ssh_web --format '{{.ID}} {{.State}}'");
    let daemons = || [1, 2, 3].map(|number| servers.daemon_pid(number));
    let (tasks_before, before) = (tasks(), daemons());

    servers.shell("echo 'exit 1' >swarm/bin/swarmd; tar -cf bad.tar swarm/bin/swarmd");
    let bad = format!("--package={}", servers.path("bad.tar").display());
    laptop.fails(&["cluster", "upgrade", &bad], 1, "swarmd cannot run on this host");
    assert_eq!(daemons(), before);

    let upgrade = ["cluster", "upgrade", &servers.package(2)];
    servers.shell("touch s1/local/broken s2/local/broken s3/local/broken");
    for error in ["swarmd does not start", "pass --start-stopped"] {
        laptop.fails(&upgrade, 1, error);
        assert_eq!(daemons().iter().filter(|pid| before.contains(pid)).count(), 2);
    }
    get(servers.cluster.endpoint(2, 8080));
    // Restarting a second manager would lose the quorum.
    let running = format!("s{}", daemons().iter().position(|pid| before.contains(pid)).unwrap() + 1);
    laptop.fails(&[&upgrade[..], &["--timeout", "1s", &running]].concat(), 1, "pass --force");
    assert_eq!(daemons().iter().filter(|pid| before.contains(pid)).count(), 2);

    servers.shell("rm s?/local/broken");
    let expected_logins = logins().map(|count| count + 1);
    assert_eq!(laptop.ok(&[&upgrade[..], &["--start-stopped"]].concat()), "All nodes are up to date.\n");
    assert_eq!(logins(), expected_logins);
    let after = daemons();
    for pid in &after {
        assert_eq!(servers.shell(&format!("tail -c 2 /proc/{pid}/exe")), "2\n");
    }
    assert_eq!(nodes(&servers), ["s1 Ready Reachable", "s2 Ready Reachable", "s3 Ready Reachable"]);
    assert_eq!(tasks(), tasks_before);
    laptop.ok(&upgrade);
    assert_eq!(daemons(), after);
    assert!(!fs::read_to_string(servers.path("commands")).unwrap().contains("SWMKEY"));
    assert!(!servers.local_path(1, "lib/swarm-staging").exists());

    maintain_the_leader(&servers);
}

/// A failed patch leaves the leader drained. The next run reboots it, unlocks it and makes it active again.
fn maintain_the_leader(servers: &Servers) {
    let laptop = &servers.laptop;
    let list = || laptop.ok("node ls --format '{{.Availability}} {{.Hostname}}'");
    let plan = laptop.ok("cluster maintain --reboot --dry-run");
    let last = plan.lines().last().unwrap();
    let leader = last.strip_suffix(" (leader): drain, reboot, restore availability").expect(&plan);
    let maintain =
        |patch: &str| format!("cluster maintain -y --reboot=if-required --patch-command '{patch}' {leader}");

    laptop.fails(&maintain("echo no mirror; exit 9"), 1, "exit code 9: no mirror");
    assert!(list().contains(&format!("Drain {leader}")));
    assert_eq!(servers.shell("cat s?/local/boots"), "");

    let logins = servers.logins(leader);
    laptop.ok(&maintain("touch /run/reboot-required"));
    assert_eq!(servers.logins(leader), logins + 1, "the simulated reboot keeps the connection");
    assert_eq!(servers.shell(&format!("cat {leader}/local/boots")), "1\n");
    assert_eq!(list().matches("Active").count(), 3);
    assert_eq!(nodes(servers), ["s1 Ready Reachable", "s2 Ready Reachable", "s3 Ready Reachable"]);
    eventually("the service responds", || try_get(servers.cluster.endpoint(1, 8080)));
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn packages_contain_everything_and_the_tarball_runs_an_application() {
    let servers = Servers::start(1);
    let tool = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/package");
    servers.shell(&format!(
        "'{tool}' --fast --output out --programs '{}'",
        binary("swarmd").parent().unwrap().display()
    ));
    assert_eq!(servers.shell("cd out; sha256sum --check SHA256SUMS").matches(": OK").count(), 3);
    servers.shell(
        "dpkg-deb --extract out/*.deb deb; mkdir rpm; cat out/*.rpm | rpm2archive --nocompression - | tar -xf - -C rpm",
    );
    let tarball = servers.shell("realpath out/*.tar.gz");
    servers.laptop.ok(&["cluster", "create", ACCEPT_HOST_KEYS, "--package", tarball.trim(), "s1"]);
    deploy(&servers);
    for (directory, prefix) in [("deb/usr", "/usr"), ("rpm/usr", "/usr"), ("s1/local", "/usr/local")] {
        let has = |command: &str, text: &str| {
            assert!(
                servers.shell(&format!("cd {directory}; {command}")).contains(text),
                "{directory}: {command}"
            );
        };
        has("bin/swarmd --version", "swarmd ");
        has("cat lib/systemd/system/swarmd.service", &format!("ExecStart={prefix}/bin/swarmd\n"));
        has("zcat share/man/man1/swarmctl.1.gz", "cluster create");
        has("zcat share/man/man8/swarmd.8.gz", "swarmd.toml");
        has("cat share/bash-completion/completions/swarmctl", "--package");
        has("cat share/zsh/*/_swarmctl", "--package");
        // These stand for a crate, bundled C code, ring, a crate without a licence file, and JavaScript.
        for holder in [
            "Tokio Contributors",
            "Daan Leijen",
            "The OpenSSL Project Authors",
            "Mullvad",
            "xterm.js authors",
        ] {
            has("grep Copyright share/doc/swarmd/THIRD-PARTY-NOTICES.txt", holder);
        }
        has("cat share/doc/swarmd/RUST-NOTICES.html", "The Rust Standard Library");
    }
}

#[test]
fn notices_need_a_licence_for_each_linked_crate_and_include_its_notice_file() {
    let directory = tempfile::tempdir().unwrap();
    let shell = |script: &str| Output::of(Command::new("sh").args(["-ec", script]).current_dir(&directory));
    let create = "cargo new --vcs none --lib unlicensed; cargo new --vcs none app; cd app
        cargo add --offline --path ../unlicensed; cargo generate-lockfile --offline";
    shell(create).assert_code(0);
    let notices = concat!("cd app; '", env!("CARGO_MANIFEST_DIR"), "/../tools/notices' --output . app");
    shell(notices).assert_exit(1, "the crate unlicensed 0.1.0 (no licence) has no licence file");
    shell("cd unlicensed; echo terms >LICENSE; echo attribution >NOTICE").assert_code(0);
    shell(&format!("{notices}; grep -x attribution THIRD-PARTY-NOTICES.txt")).assert_code(0);
}
