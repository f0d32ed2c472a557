//! Destroys a cluster that runs the example shop under load, and times `cluster rebuild` on blank servers against
//! stock tools that only download and unpack the same backups.

mod bucket;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Map, Value, json};
use swarm_tests::e2e::{self, Cluster, Servers, busybox_image, eventually};
use swarm_tests::host_programs::{PROGRAM_DIRECTORIES, postgres_directory};
use swarm_tests::programs::{BUSYBOX, CURL, POSTGRES, Program, RCLONE};

use super::Report;
use super::shop::customers::Customers;
use super::shop::{LIST_ORDERS, copy_example};
use super::statistics::rounded;
use bucket::{Bucket, PLACE};

const NODES: u16 = 3;
const ORDER_PAUSE: Duration = Duration::from_secs(1);
/// Has the users and directories that the shop's packages create. The programs are mounted from this machine.
const BASE_DOCKERFILE: &str = r"FROM busybox:1
RUN mkdir -pm1777 /etc /tmp /var/lib/postgresql; for f in apt-get install; do echo : >/bin/$f; chmod +x /bin/$f; done
RUN printf '%s::/:/bin/sh\n' root:x:0:0 postgres:x:70:70 redis:x:71:71 nobody:x:65534:65534 >/etc/passwd
";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Archive with the image debian:bookworm-slim. Without it, the shop runs this machine's programs
    #[arg(long, value_name = "FILE")]
    pub base: Option<PathBuf>,
    /// MiB of random data in the built image, and as much in the database's volume
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(1..=4_096))]
    pub size: u64,
    /// Orders before the last backup
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=200))]
    pub orders: u16,
}

impl Options {
    pub fn programs(&self) -> Vec<Program> {
        let mut programs = vec![RCLONE, CURL, Program::debian("/usr/sbin/sshd", "openssh-server")];
        programs.extend(["age", "openssl", "zstd"].map(|name| Program::debian(name, name)));
        if self.base.is_none() {
            programs.extend([
                BUSYBOX,
                POSTGRES,
                Program::debian("/usr/bin/gunicorn", "gunicorn python3-flask python3-psycopg2 python3-redis"),
                Program::debian("/usr/bin/redis-server", "redis-server"),
            ]);
        }
        programs
    }
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    // The new servers exist first, so that they cannot get the old addresses.
    let servers = Servers::start(NODES).with_launcher();
    let (laptop, package) = (&servers.laptop, servers.package(1));
    let bucket = Bucket::serve(servers.cluster.network().host_address(), &servers.path(""))?;
    let (orders, certificate) = run_and_destroy(&bucket, options)?;
    let (files, (download, bytes)) = (bucket.files()?, bucket.download()?);

    let rebuild = format!(
        "cluster rebuild -y --accept-new-host-keys '{package}' --from {PLACE} --endpoint {} --credentials '{}' \
         --identity '{}' s1 s2 s3",
        bucket.endpoint,
        bucket.path("credentials"),
        bucket.path("identity")
    );
    let started = Instant::now();
    let (output, time) = (laptop.ok(&rebuild), started.elapsed());
    eprintln!("{output}");
    for node in 1..=NODES {
        ensure!(
            served_certificate(&bucket, &servers.cluster, node)? == certificate,
            "s{node} has another certificate"
        );
    }
    let customers = Customers::start_with(&servers.cluster, NODES, Some(ORDER_PAUSE));
    eventually("the rebuilt shop takes orders", || e2e::ensure(!customers.confirmed().is_empty(), "none"));
    let later_orders = customers.stop();
    // A repeated command resumes, and must not restore the database again.
    laptop.ok(&rebuild);
    let stored = laptop.ok(&["exec", "shop_db", "sh", "-c", LIST_ORDERS]);
    let stored: BTreeSet<&str> = stored.lines().collect();
    let count_lost = |orders: &[String]| orders.iter().filter(|it| !stored.contains(it.as_str())).count();
    ensure!(count_lost(&later_orders) == 0, "repeating the rebuild lost orders");
    ensure!(bucket.files()? == files, "the bucket changed before the rebuild was confirmed");
    laptop.ok("cluster confirm-rebuild -y");
    laptop.fails(&rebuild, 1, "the server is not blank");

    let (mut report, lost) = (Report::new(&["REBUILD", "FIGURE", "OF"]), count_lost(&orders));
    report.row("lost orders from before the last backup", lost.to_string(), orders.len().to_string());
    report.metric("lost_before_backup", lost);
    report.errors.extend((lost > 0).then(|| format!("{lost} orders are lost")));
    for (label, key, time) in
        [("cluster rebuild", "rebuild_s", time), ("rclone, age, zstd and tar", "download_s", download)]
    {
        report.row(label, format!("{:.1} s", time.as_secs_f64()), format!("{} MiB", bytes >> 20));
        report.metric(key, rounded(time.as_secs_f64()));
    }
    Ok(report)
}

/// Returns the orders that were confirmed before the last backup began, and the shop's certificate.
fn run_and_destroy(bucket: &Bucket, options: &Options) -> anyhow::Result<(Vec<String>, String)> {
    let mut cluster = Cluster::with_managers(NODES, NODES);
    deploy(&cluster, options)?;
    let customers = Customers::start_with(&cluster, NODES, Some(ORDER_PAUSE));
    let certificate = served_certificate(bucket, &cluster, 1)?;
    let key = bucket.shell("age-keygen -o identity; age-keygen -y identity")?;
    let schedule =
        format!("--to {PLACE} --endpoint {} --secret s3 --encrypt-to {key} --every 1h", bucket.endpoint);
    cluster.ctl_ok(&["secret", "create", "s3", &bucket.path("credentials")]);
    eventually("enough orders", || {
        let count = customers.confirmed().len();
        e2e::ensure(count >= options.orders.into(), count)
    });
    // The cluster's backup knows only an earlier location of the volume, whose backup must not be chosen.
    cluster
        .ctl_ok(&format!("volume backup shop_database {}", schedule.replace(PLACE, "s3://bucket/earlier")));
    cluster.ctl_ok(&format!("cluster backup {schedule}"));
    let orders = customers.confirmed();
    cluster.ctl_ok(&format!("volume backup shop_database {schedule}"));
    (1..=NODES).for_each(|node| cluster.crash_host(node));
    Ok((orders, certificate))
}

fn deploy(cluster: &Cluster, options: &Options) -> anyhow::Result<()> {
    let source = copy_example(cluster)?;
    io::copy(
        &mut File::open("/dev/urandom")?.take(options.size << 20),
        &mut File::create(source.join("web/random"))?,
    )?;
    let mut services = match &options.base {
        Some(base) => {
            cluster.ctl_ok(&["image", "load", "-i", base.to_str().context("a path in UTF-8")?]);
            json!({})
        }
        None => use_host_programs(cluster)?,
    };
    cluster.ctl_ok("node update --label-add disk=fast node-2");
    services["db"]["deploy"] =
        json!({"placement": {"constraints": ["node.labels.disk==fast", "node.hostname==node-2"]}});
    fs::write(source.join("compose.override.yaml"), json!({"services": services}).to_string())?;
    let output = cluster.ctl_command(1, "up").current_dir(&source).output()?;
    ensure!(output.status.success(), "up: {}", String::from_utf8_lossy(&output.stderr));
    cluster.ctl_ok(&format!(
        "exec shop_db dd if=/dev/urandom of=/var/lib/postgresql/random bs=1M count={}",
        options.size
    ));
    Ok(())
}

/// Builds a substitute for the base image, and returns the services' overrides.
fn use_host_programs(cluster: &Cluster) -> anyhow::Result<Value> {
    cluster.load(&busybox_image("busybox:1"));
    fs::create_dir(cluster.path("base"))?;
    cluster.write("base/Dockerfile", BASE_DOCKERFILE);
    cluster.ctl_ok(&["build", "-t", "debian:bookworm-slim", &cluster.path("base")]);
    let bind = |path: &&str| Some(format!("{}:{path}:ro", Path::new(path).canonicalize().ok()?.display()));
    let service = json!({
        "volumes": PROGRAM_DIRECTORIES.iter().filter_map(bind).collect::<Vec<_>>(),
        "environment": {"PATH": format!("{}:/bin:/usr/bin", postgres_directory()?.display())},
    });
    let names = ["web", "worker", "migrate", "db", "cache", "backup"];
    Ok(Map::from_iter(names.map(|name| (name.to_owned(), service.clone()))).into())
}

fn served_certificate(bucket: &Bucket, cluster: &Cluster, node: u16) -> anyhow::Result<String> {
    let address = cluster.address(node);
    bucket.shell(&format!("timeout 20 openssl s_client -connect {address}:443 -servername shop.localhost </dev/null | openssl x509"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "long; run tools/test --all long"]
    fn the_shop_is_rebuilt_from_a_bucket_with_one_command() {
        let report = run(&Options { base: None, size: 1, orders: 6 }).unwrap();
        assert_eq!(report.metrics["lost_before_backup"], 0);
    }
}
