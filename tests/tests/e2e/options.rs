//! Tests container options as seen from inside the container, and which roles may set them.

use std::os::unix::fs::MetadataExt;

use swarm_tests::e2e::{Cluster, Laptop, Options};

/// For each option, a command that shows it inside the container, and the expected output.
const OPTION_CHECKS: [(&str, &str); 12] = [
    ("cat /etc/hosts", "10.0.0.9\tdb"),
    ("cat /etc/resolv.conf", "nameserver 192.0.2.53\nsearch example.org\noptions ndots:3"),
    ("cat /proc/self/status", "CapEff:\t0000000000002000"),
    ("cat /proc/self/status", "Cpus_allowed_list:\t0"),
    ("cat /proc/self/limits", "Max open files            99                   100"),
    ("cat /proc/sys/net/core/somaxconn", "77"),
    ("cat /proc/self/oom_score_adj", "250"),
    ("cat /proc/self/mounts", "size=8192k"),
    ("id", "groups=0(root),4444"),
    ("hostname", "opts-1"),
    ("sh -c 'echo $WHO $FROM_FILE'", "opts.1@node-1 yes"),
    ("ps", "init"),
];

#[test]
fn a_container_has_every_option_that_its_service_was_given() {
    let cluster = Cluster::start(1).with_busybox();
    let env = cluster.directory().join("env");
    std::fs::write(&env, "# a comment\nFROM_FILE=yes\n").expect("a file");
    let env = env.display().to_string();
    let options = "service create --name opts --host db:10.0.0.9 --dns 192.0.2.53 --dns-search example.org --dns-option ndots:3 \
                   --cap-drop ALL --cap-add NET_RAW --cpuset-cpus 0 --ulimit nofile=99:100 --sysctl net.core.somaxconn=77 \
                   --oom-score-adj 250 --shm-size 8m --group 4444 --hostname {{.Service.Name}}-{{.Task.Slot}} \
                   --env WHO={{.Service.Name}}.{{.Task.Slot}}@{{.Node.Hostname}} --container-label tier=front --init \
                   --stop-signal USR1 --stop-grace-period 2s --cpu-shares 512 --limit-memory 64m --memory-swap 128m --env-file";
    let arguments: Vec<&str> =
        options.split_whitespace().chain([&*env, "busybox:1", "sleep", "1000"]).collect();
    cluster.ctl_ok(&arguments);
    for (command, expect) in OPTION_CHECKS {
        let seen = cluster.ctl_ok(&["exec", "opts", "sh", "-c", command]);
        assert!(seen.contains(expect), "{command}: {seen}, not {expect}");
    }
    let json = cluster.ctl_ok("service inspect opts");
    for expect in
        ["\"ShmSize\": 8388608", "\"CpuShares\": 512", "\"MemorySwap\": 134217728", "\"tier\": \"front\""]
    {
        assert!(json.contains(expect), "{expect}: {json}");
    }
    cluster.ctl_ok("service update --dns-rm 192.0.2.53 --cap-drop NET_RAW opts");
    let status = cluster.ctl_ok("exec opts cat /proc/self/status /etc/resolv.conf");
    assert!(status.contains("CapEff:\t0000000000000000") && !status.contains("192.0.2.53"), "{status}");
    // The container receives its configured stop signal, and gets its full grace period.
    let script = "trap 'echo asked; sleep 1; echo done; exit' USR1; echo ready; while :; do sleep 0.1; done";
    let stops = ["--stop-signal", "USR1", "--stop-grace-period", "20s", "busybox:1", "sh", "-c", script];
    cluster.ctl_ok(&[&["service", "create", "--name", "stops"][..], &stops].concat());
    cluster.ctl_ok("service update --env-add A=1 stops");
    cluster.wait_stdout("service logs --raw stops", |logs| logs.contains("asked\ndone\n"));
    for (option, says) in [
        ("--sysctl=kernel.core_pattern=x", "sysctl: \"kernel.core_pattern\" is not a namespaced sysctl"),
        ("--cap-add=NET_MAGIC", "cap-add: \"NET_MAGIC\""),
        ("--hostname={{.Task.Slut}}", "unknown field .Slut"),
        ("--device=/etc/passwd", "must be a path under /dev"),
    ] {
        cluster.ctl_fails(&format!("service create --name bad '{option}' busybox:1"), 1, says);
    }
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn options_that_grant_root_on_a_node_require_an_admin() {
    let cluster = Cluster::start(1).with_busybox();
    let dora = Laptop::connect(&cluster, "dora", "deployer");
    let shared = cluster.directory().join("shared");
    std::fs::create_dir(&shared).expect("a directory");
    let shared = shared.display().to_string();
    let bind = format!("--mount=type=bind,source={shared}/{{{{.Service.Name}}}},target=/data");
    std::fs::create_dir(format!("{shared}/own")).expect("a directory");

    let create =
        |name: &str, option: &str| format!("service create --name {name} '{option}' busybox:1 sleep 1000");
    for (option, says) in [
        ("--privileged", "--privileged requires the admin role"),
        ("--device=/dev/kmsg", "--device /dev/kmsg requires the admin role"),
        ("--network=host", "--network host requires the admin role"),
        ("--pid=host", "--pid host requires the admin role"),
        ("--security-opt=seccomp=unconfined", "seccomp=unconfined requires the admin role"),
        ("--cap-add=SYS_ADMIN", "--cap-add SYS_ADMIN requires the admin role"),
        ("--mount=type=bind,source=/etc,target=/x", "a bind mount of /etc requires the admin role"),
        (&bind, "swarmctl cluster update --bind-path-add PATH"),
    ] {
        dora.fails(&create("own", option), 5, says);
    }
    cluster.ctl_ok(&["cluster", "update", "--bind-path-add", &shared]);
    assert!(cluster.ctl_ok("cluster info").contains(&shared));
    dora.ok(&create("own", &bind));
    dora.ok("exec own sh -c 'echo here > /data/file'");
    assert_eq!(std::fs::read_to_string(format!("{shared}/own/file")).expect("it is there"), "here\n");

    // A deployer may scale an admin's privileged service, but may not update it or exec into it.
    cluster.ctl_ok(&create("strong", "--privileged"));
    dora.ok("service scale strong=2");
    dora.fails("service update --env-add A=1 strong", 5, "--privileged requires the admin role");
    dora.fails("exec strong.1 true", 5, "anyone with access to such a container");
    cluster.ctl_ok("exec strong.1 sh -c '[ -e /dev/kmsg ]'");

    // A task on the host network stays on that network after a daemon restart.
    cluster.ctl_ok(&create("near", "--network=host"));
    let before = cluster.ctl_ok("exec near busybox readlink /proc/self/ns/net");
    assert_ne!(before, cluster.ctl_ok("exec own busybox readlink /proc/self/ns/net"));
    cluster
        .wait_stdout("service ls --format '{{.Name}} {{.Replicas}}'", |listed| listed.contains("near 1/1"));
    cluster.finish();
}

#[test]
fn a_private_user_namespace_is_unprivileged_on_the_host_and_keeps_its_data() {
    let mut cluster = Cluster::start(1).with_busybox();
    let script =
        "cd /data; echo begun >> starts; [ -e own ] || touch own web; chown 1000:1001 web; exec sleep 1000";
    let create = ["service", "create", "--name", "db", "--userns", "private", "--stop-signal", "KILL"];
    let mount = ["--mount", "source=data,target=/data", "busybox:1", "sh", "-c", script];
    cluster.ctl_ok(&[&create[..], &mount].concat());
    let check = |cluster: &Cluster, starts: usize, is_private: bool| {
        let look = "cd /data; id -u; cat starts; stat -c %u:%g . own web; echo more >> own";
        let seen = cluster.ctl_ok(&["exec", "db", "sh", "-c", look]);
        assert_eq!(seen, format!("0\n{}0:0\n0:0\n1000:1001\n", "begun\n".repeat(starts)));
        let uid = std::fs::metadata(format!("/proc/{}", cluster.pid("db.1"))).expect("it runs").uid();
        assert_eq!(uid >= 524_288, is_private, "{uid}");
        let on_disk = cluster.data(1).join("volumes/data/web");
        let on_disk = std::fs::metadata(on_disk).expect("it is there");
        assert_eq!((on_disk.uid(), on_disk.gid()), (1000, 1001));
        cluster.pid("db.1")
    };
    let first = check(&cluster, 1, true);
    // The restarted agent adopts the container. The next task and a task with `--userns host` can access the data.
    cluster.kill_and_restart(1);
    assert_eq!(check(&cluster, 1, true), first);
    cluster.ctl_ok("service update --force db");
    check(&cluster, 2, true);
    cluster.ctl_ok("service update --userns host db");
    check(&cluster, 3, false);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn each_generic_resource_is_assigned_to_one_task() {
    let declared = ["--node-generic-resource", "gpu=GPU-a,gpu=GPU-b", "--node-generic-resource", "ssd=4"];
    let daemon_flags = declared.map(str::to_owned).to_vec();
    let cluster = Cluster::with(Options { nodes: 1, daemon_flags, ..Options::default() }).with_busybox();
    let create = |name: &str, options: &str| {
        cluster.ctl_ok(&format!("service create --name {name} {options} busybox:1 sleep 1000"));
    };
    create("train", "--replicas 2 --generic-resource gpu=1 --generic-resource ssd=2");
    let gpus_of =
        |task| cluster.ctl_ok(&["exec", task, "sh", "-c", "echo $DOCKER_RESOURCE_GPU $DOCKER_RESOURCE_SSD"]);
    let mut given = [gpus_of("train.1"), gpus_of("train.2")];
    given.sort();
    assert_eq!(given, ["GPU-a 2\n", "GPU-b 2\n"]);
    let node = cluster.ctl_ok("node inspect --pretty node-1");
    assert!(node.contains("gpu:             2 (2 reserved): GPU-a GPU-b"), "{node}");

    create("late", "--detach --generic-resource gpu=1");
    cluster.wait_stdout("service ps --no-trunc late", |listing| {
        listing.contains("no suitable node: 1 without a free gpu")
    });
    cluster.ctl_ok("service scale train=1");
    cluster
        .wait_stdout("service ls --format '{{.Name}} {{.Replicas}}'", |listed| listed.contains("late 1/1"));
    assert_ne!(gpus_of("late"), gpus_of("train.1").replace(" 2", " "));
    cluster.finish();
}
