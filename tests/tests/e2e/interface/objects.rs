//! Creates objects that use every option, so that optional keys appear in the JSON output.

use std::fs;

use swarm_tests::e2e::{Cluster, busybox_image};
use tempfile::TempDir;

use super::{run_ok, wait_for};

const DEVICES: &str = r#"
cdiVersion: 0.6.0
kind: example.com/gpu
devices: [{name: "0", containerEdits: {deviceNodes: [{path: /dev/card0, hostPath: /dev/zero}]}}]
"#;

const DOCKERFILE: &str = r#"FROM busybox:1
LABEL a=b
USER web
WORKDIR /
EXPOSE 80
VOLUME /data
STOPSIGNAL SIGKILL
HEALTHCHECK --interval=1s --timeout=1s --start-period=1s --retries=2 CMD true
ENTRYPOINT ["sleep"]
CMD ["1000"]
"#;

const COMPOSE: &str = r#"
name: shop
services:
  app:
    image: busybox:1
    command: [sleep, "1000"]
    environment: {A: b}
    ports: ["8090:80"]
    volumes: ["files:/files"]
    stop_signal: SIGKILL
    deploy:
      placement: {constraints: [node.hostname==node-1]}
      update_config: {monitor: 1s}
volumes: {files: {}}
"#;

const SETUP: &[&str] = &[
    "image load -i busybox-1.tar",
    "image build -q -t built:1 build",
    "cluster update --health-port 8099 --bind-path-add /srv --mass-silence 10s",
    "node update --label-add zone=a node-1",
    "secret create --label a=b --template-driver golang password content",
    "config create --label a=b --template-driver golang settings content",
    "network create --subnet 10.77.0.0/24 --ipv6 --mtu 1300 --opt encrypted --attachable --label a=b front",
    "network create --internal back",
    "volume create --label a=b --warm-copy 1 data",
    "volume create --per-node local",
    "volume create archived",
    "volume create moving",
    "volume import --node node-1 moving files.tar",
    "volume import --force moving files.tar", // These services run.
    "service create -d --name db --constraint node.hostname==node-2 --on-node-loss warm \
     --mount source=data,target=/data --health-cmd true --health-interval 1s --health-timeout 1m busybox:1",
    "service create -d --name web --constraint node.hostname==node-1 --label a=b --network front \
     --publish 8080:81 --publish 5353:53/udp --generic-resource licence=1 --gpus 1 --stop-signal KILL \
     --mount source=archived,target=/archived --update-monitor 1s --route web.localhost:80 \
     --label swarm.metrics.port=80 --label swarm.metrics.path=/stats \
     --health-cmd true --health-interval 1s --health-timeout 1m busybox:1 busybox httpd -f -p 80",
    "service create -d --name job --mode replicated-job --constraint node.hostname==node-1 busybox:1 true",
    "service create -d --name updating --constraint node.hostname==node-1 --stop-signal KILL busybox:1",
    "service create -d --name canary --replicas 2 --constraint node.hostname==node-1 --stop-signal KILL \
     --route canary.localhost:80,tls=off --canary steps=50,interval=1h,promote=manual \
     busybox:1 busybox httpd -f -p 80",
    "up -d",
    // These services have no task, or no node for it.
    "service create -d --name unplaced --reserve-memory 9000G busybox:1",
    "service create -d --name global --mode global --constraint node.labels.zone==none --network host \
     --pid host --privileged --restart-condition none --no-healthcheck busybox:1",
    "service create -d --name global-job --mode global-job --constraint node.labels.zone==none --network none \
     --schedule '0 3 1 1 *' --schedule-zone UTC --schedule-overlap queue --userns private busybox:1",
    "service create -d --name options --replicas 0 --replicas-max-per-node 1 --label a=b --container-label a=b \
     --publish published=8081,target=80,traffic=prefer-local,proxy-protocol=v2 \
     --publish published=8082,target=82,traffic=local-only --publish published=8083,target=83,mode=host \
     --constraint node.role==manager --placement-pref spread=node.labels.zone --generic-resource licence=1 \
     --depends-on db=healthy,restart --depends-on job=completed,optional --depends-on web \
     --entrypoint sleep --env A=b --workdir / --user web --group web --hostname a --init --tty --read-only \
     --stop-signal TERM --stop-grace-period 1s --mount type=bind,source=/srv,target=/a,readonly \
     --mount source=local,target=/b,volume-nocopy,volume-subpath=b \
     --mount type=tmpfs,target=/c,tmpfs-size=1m,tmpfs-mode=1777 \
     --mount type=nfs,source=127.0.0.1:/srv,target=/d,nfs-opts=ro \
     --secret password --secret source=password,env=P --config settings \
     --device /dev/zero --device example.com/gpu=0 --shm-size 1m \
     --network name=front,alias=a,ip=10.77.0.200 --session-affinity client-ip --host a:10.0.0.1 \
     --dns 127.0.0.1 --dns-search a --dns-option ndots:1 --cap-add NET_RAW --cap-drop CHOWN \
     --security-opt seccomp=unconfined --sysctl net.core.somaxconn=64 --ulimit nofile=64 --oom-score-adj 1 \
     --cpu-shares 2 --cpuset-cpus 0 --cpuset-mems 0 --blkio-weight 10 --limit-cpu 1 --limit-memory 64m \
     --memory-swap 128m --limit-pids 9 --limit-disk 64m --reserve-cpu 0.1 --reserve-memory 8m \
     --restart-condition on-failure --restart-delay 1s --restart-max-attempts 1 --restart-window 1s \
     --update-failure-action continue --update-order stop-first --update-max-failure-ratio 0.5 \
     --rollback-failure-action pause --health-http 80/ --post-start true --pre-stop true busybox:1 1000",
    "service create -d --name routed --replace-outliers 3m --constraint node.labels.zone==none --replicas 2 \
     --route routed.localhost/api:80,strip-path,protocol=h2c,timeout=1s,max-body=1m \
     --autoscale min=2,max=3,cpu=0.5,concurrency=1 --canary steps=50 --log-driver syslog --log-opt tag=a \
     --mount type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock --docker-api read-only busybox:1",
    "service create -d --name single --constraint node.labels.zone==none --placement-group group \
     --mount type=bind,source=/srv/new,target=/new,bind-create-src --publish 127.0.0.1:8084-8085:80 \
     --network front --primary-network front --restart-in-place --restart-backoff-reset 1s --keep-unhealthy busybox:1",
    "service create -d --name carrier --replicas 0 busybox:1",
    "service create -d --name sidecar --replicas 0 --network service:carrier busybox:1",
    "service create -d --name unbalanced --replicas 0 --network back --endpoint-mode dnsrr \
     --update-order start-first --update-failure-action rollback busybox:1",
];

/// Returns a directory for `--cdi-spec-dir` that describes one GPU.
pub fn device_descriptions() -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("vendor.yaml"), DEVICES).unwrap();
    directory
}

pub fn create(cluster: &Cluster) {
    let directory = cluster.directory();
    busybox_image("busybox:1").write(directory);
    let mut files = tar::Builder::new(fs::File::create(directory.join("files.tar")).unwrap());
    files.append_path_with_name("/bin/busybox", "file").unwrap();
    files.finish().unwrap();
    for name in ["build", "backups"] {
        fs::create_dir(directory.join(name)).unwrap();
    }
    for (name, text) in [("build/Dockerfile", DOCKERFILE), ("compose.yaml", COMPOSE), ("content", "text")] {
        fs::write(directory.join(name), text).unwrap();
    }
    for line in SETUP {
        run_ok(cluster, line);
    }
    run_ok(cluster, &format!("registry update --plain-http {}", cluster.registry().host()));
    create_contexts(cluster);

    // The volume is now on node 2. Without the constraint, its service can fail over to node 1.
    wait_for(cluster, "task inspect db.1", "/Status/Health/Log/0");
    run_ok(cluster, "service update -d --constraint-rm node.hostname==node-2 db");
    cluster.wait_running("updating", 1);
    run_ok(cluster, "service update -d --update-monitor 1h --env-add A=b updating");
    cluster.wait_running("canary", 2);
    run_ok(cluster, "service update -d --env-add A=b canary");
    cluster.wait_running("web", 1);
    run_ok(cluster, "service update --env-add A=b web");
    let backups = directory.join("backups");
    run_ok(
        cluster,
        &format!("volume backup archived --to '{}' --every 24h --pre-backup true", backups.display()),
    );
    let key = "age18ym9ulsgt5qlk4plx2thnudpwd9zpgwc4p4dfq3wv0flz6au5dwq3plvlh";
    run_ok(cluster, &format!("cluster backup --to '{}' --every 24h --encrypt-to {key}", backups.display()));
    // At this rate, the move outlasts the test.
    run_ok(cluster, "volume move -d --max-rate 1k moving node-2");

    wait_for(cluster, "task inspect web.1", "/Status/Health/Log/0");
    wait_for(cluster, "task inspect job.1", "/Status/ContainerStatus/ExitCode");
    wait_for(cluster, "service inspect canary", "/UpdateStatus/Canary");
    wait_for(cluster, "volume inspect data", "/WarmCopies/Copies/0/CopiedAt");
    wait_for(cluster, "volume inspect archived", "/Copies/0/SizeBytes");
    wait_for(cluster, "volume inspect moving", "/Move/Round");
    wait_for(cluster, "explain --format json service unplaced", "/Problems/0/Remedies/0");
    cluster.wait_running("shop_app", 1);
}

fn create_contexts(cluster: &Cluster) {
    for (name, role) in [("viewer", "read-only"), ("deployer", "deployer"), ("revoked", "admin")] {
        let token = run_ok(cluster, &format!("cluster operator-token -q --name {name} --role {role}"));
        run_ok(cluster, &format!("context create {name} --manager {} --token {token}", cluster.address(1)));
    }
    run_ok(cluster, "cluster operator rm revoked");
    run_ok(cluster, "cluster operator-token -q --name invited");
    run_ok(cluster, "token create ci --stack shop --route-host shop.test --image registry.invalid/shop");
    // A context for a socket, as `swarmd dev` writes it.
    let entry = serde_json::json!({ "endpoint": format!("unix://{}", cluster.socket(1).display()) });
    fs::write(cluster.directory().join("home/swarmctl/contexts/socket.json"), entry.to_string()).unwrap();
}
