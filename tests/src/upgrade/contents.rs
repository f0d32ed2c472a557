//! Data that must survive the upgrade: a volume, a secret, a config, a volume backup and a stack.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::ensure;

use crate::e2e::{Cluster, busybox_image, eventually};

/// A worker that is upgraded, downgraded and upgraded again.
const NODE: u16 = 4;

/// Writes a random value to the volume on the first start only, and prints it.
const SCRIPT: &str = "[ -e /data/id ] || { cat /proc/sys/kernel/random/uuid >/data/id; chown 1000:1001 /data/id; }; \
                      cat /data/id; trap exit TERM; sleep 100000 & wait";
const SECRET: &str = "the secret\n";
const CONFIG: &str = "the config\n";

/// A record of the data that was stored before the upgrade.
#[derive(Debug)]
pub struct StoredData {
    /// Each service, with the value in its volume.
    services: [(&'static str, String); 2],
}

impl StoredData {
    /// Stores the data with the earlier version's `swarmctl`.
    pub fn create(cluster: &Cluster, swarmctl: &Path) -> anyhow::Result<Self> {
        let run = |arguments: &[&str]| {
            let output = cluster.ctl_with(swarmctl, 1, arguments);
            ensure!(output.code == 0, "earlier swarmctl {arguments:?}: {output:?}");
            Ok(())
        };
        let image = busybox_image("busybox:1").write(cluster.directory());
        run(&["image", "load", "-i", &image.display().to_string()])?;
        fs::write(cluster.path("secret"), SECRET)?;
        fs::write(cluster.path("config"), CONFIG)?;

        let constraint = format!("node.hostname==node-{NODE}");
        let mut create =
            vec!["service", "create", "--detach", "--name", "keeper", "--constraint", &constraint];
        create.extend(["--mount", "type=volume,source=kept,target=/data"]);
        run(&["secret", "create", "token", &cluster.path("secret")])?;
        run(&["config", "create", "settings", &cluster.path("config")])?;
        create.extend(["--secret", "token", "--config", "settings"]);
        run(&[&create[..], &["busybox:1", "sh", "-c", SCRIPT]].concat())?;
        let keeper = ("keeper", first_line(cluster, "keeper"));
        fs::create_dir(cluster.path("backups"))?;
        run(&["volume", "backup", "kept", "--to", &cluster.path("backups")])?;
        fs::write(cluster.path("compose.yaml"), compose_file(&constraint))?;
        run(&["stack", "deploy", "-c", &cluster.path("compose.yaml"), "shop"])?;
        Ok(Self { services: [keeper, ("shop_db", first_line(cluster, "shop_db"))] })
    }

    /// Checks the data in the running containers and in new containers.
    pub fn check(self, cluster: &Cluster) -> anyhow::Result<()> {
        check_unchanged_by_deployment(cluster)?;
        for (service, id) in &self.services {
            Self::check_container_files(cluster, service, id)?;
            let before = cluster.wait_running(service, 1);
            cluster.ctl_ok(&["service", "update", "--force", service]);
            ensure!(cluster.wait_running(service, 1)[0].id != before[0].id, "{service} has no new task");
            Self::check_container_files(cluster, service, id)?;
        }
        self.check_backup(cluster)?;
        cluster.ctl_ok("stack rm shop");
        Ok(())
    }

    fn check_container_files(cluster: &Cluster, service: &str, id: &str) -> anyhow::Result<()> {
        let files = [("/data/id", id), ("/run/secrets/token", SECRET), ("/settings", CONFIG)];
        for (file, expected) in files {
            let found = cluster.ctl_ok(&["exec", service, "cat", file]);
            ensure!(found == expected, "{file} of {service} holds {found:?}, not {expected:?}");
        }
        Ok(())
    }

    fn check_backup(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let (node, backups) = (format!("node-{NODE}"), cluster.path("backups"));
        cluster.ctl_ok(&format!("volume restore restored --of kept --node {node} --from '{backups}'"));
        let file = cluster.data(NODE).join("volumes/restored/id");
        let metadata = fs::metadata(&file)?;
        let found = (fs::read_to_string(&file)?, metadata.uid(), metadata.gid());
        ensure!(found == (self.services[0].1.clone(), 1000, 1001), "the restored volume holds {found:?}");
        Ok(())
    }
}

/// Checks that the stack has an empty plan, and that its first deployment with this version replaces no container.
fn check_unchanged_by_deployment(cluster: &Cluster) -> anyhow::Result<()> {
    let (file, before) = (cluster.path("compose.yaml"), cluster.containers("shop_db"));
    let plan = cluster.ctl(&["stack", "plan", "-c", &file, "shop"]);
    ensure!(plan.code == 0, "the stack differs from its Compose file: {plan:?}");
    cluster.ctl_ok(&["stack", "deploy", "-c", &file, "shop"]);
    ensure!(cluster.containers("shop_db") == before, "the deployment has replaced a container");
    Ok(())
}

fn first_line(cluster: &Cluster, service: &str) -> String {
    eventually(&format!("{service} prints the value in its volume"), || {
        let output = cluster.ctl(&["service", "logs", "--raw", service]);
        output.stdout.lines().next().map(|line| format!("{line}\n")).ok_or(output.stderr)
    })
}

fn compose_file(constraint: &str) -> String {
    format!(
        r#"
services:
  db:
    image: busybox:1
    command: [sh, -c, "{SCRIPT}"]
    volumes: ["files:/data"]
    secrets: [token]
    configs: [settings]
    deploy: {{placement: {{constraints: ["{constraint}"]}}}}
volumes: {{files: {{}}}}
secrets: {{token: {{file: secret}}}}
configs: {{settings: {{file: config}}}}
"#
    )
}
