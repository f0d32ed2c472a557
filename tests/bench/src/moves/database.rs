//! Measures how long a PostgreSQL client is refused while the database's volume moves under pgbench load.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use swarm_tests::e2e::Cluster;
use swarm_tests::host_programs::{PROGRAM_DIRECTORIES, bind_mount_flags, postgres_directory};

use super::{Downtimes, IMAGE, Options, move_volume, wait_until};

/// The data size that pgbench generates per unit of its scale factor.
const SCALE_MIB: u64 = 15;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A consistency check: the total of the transferred amounts must be the same in every pgbench table.
const CONSISTENCY_QUERY: &str = "select (select coalesce(sum(delta), 0) from pgbench_history) = all(array[\
    (select sum(abalance) from pgbench_accounts), (select sum(bbalance) from pgbench_branches), \
    (select sum(tbalance) from pgbench_tellers)])";

struct Database {
    bin_directory: PathBuf,
    /// The address of a node, whose published port reaches the database on any node.
    address: Ipv4Addr,
}

/// Measures the longest gap between two transactions of a client, for each move.
pub fn measure_downtime(cluster: &Cluster, options: &Options) -> anyhow::Result<Downtimes> {
    let database = Database { bin_directory: postgres_directory()?, address: cluster.address(1) };
    create_service(cluster, &database.bin_directory);
    wait_until(cluster, "it answers", || database.query("select 1").is_ok())?;
    let scale = (options.mib / SCALE_MIB).max(1).to_string();
    // Generate the data on the server instead of sending it from the client.
    let init = database.client("pgbench").args(["-i", "-I", "dtGvp", "-s", &scale]).output()?;
    ensure!(init.status.success(), "pgbench -i: {}", String::from_utf8_lossy(&init.stderr));
    database.query("create table notes (number int)")?;
    let mut committed = BTreeSet::new();
    let times = thread::scope(|scope| {
        let moves = scope.spawn(|| {
            let moves = 0..options.moves;
            moves.map(|_| database.measure_move(cluster, &mut committed)).collect::<anyhow::Result<_>>()
        });
        database.generate_load(options.transactions, || moves.is_finished())?;
        moves.join().map_err(|_| anyhow!("a move failed"))?
    })?;
    ensure!(database.query(CONSISTENCY_QUERY)? == "t", "the tables do not fit together any more");
    let found = database.query("select number from notes")?;
    let found: BTreeSet<u32> = found.lines().map(str::parse).collect::<Result<_, _>>()?;
    let lost: Vec<_> = committed.difference(&found).collect();
    ensure!(lost.is_empty(), "transactions were lost: {lost:?}");
    Ok(Downtimes { label: "a client of the database waits", times })
}

fn create_service(cluster: &Cluster, programs: &Path) {
    let programs = programs.display();
    let script = format!(
        "as() {{ exec /usr/bin/setpriv --reuid postgres --regid postgres --clear-groups {programs}/\"$@\"; }}; \
         if [ ! -e /data/made ]; then mkdir /data/db; chown postgres /data/db; \
         (as initdb -D /data/db -A trust --no-locale -E UTF8) || exit; \
         echo 'host all all all trust' >> /data/db/pg_hba.conf; touch /data/made; fi; \
         as postgres -D /data/db -c listen_addresses=* -c unix_socket_directories=/tmp -c max_wal_size=4GB"
    );
    let checkpoint = format!("{programs}/psql -h /tmp -U postgres -c CHECKPOINT");
    let bind_mounts = bind_mount_flags(PROGRAM_DIRECTORIES.into_iter().chain(["/etc/passwd", "/etc/group"]));
    // SIGINT requests PostgreSQL's fast shutdown.
    let mut create = vec!["service", "create", "--name", "db", "--stop-signal", "INT", "-p", "5432:5432"];
    create.extend(["--env", "PATH=/bin:/usr/bin", "--pre-stop", &checkpoint, "--stop-grace-period", "10m"]);
    create.extend(["--mount", "source=data,target=/data", "--mount", "type=tmpfs,target=/tmp"]);
    create.extend(bind_mounts.iter().map(String::as_str));
    create.extend([IMAGE, "sh", "-c", &script]);
    cluster.ctl_ok(&create);
}

impl Database {
    fn client(&self, program: &str) -> Command {
        let mut command = Command::new(self.bin_directory.join(program));
        command.env("PGHOST", self.address.to_string()).env("PGCONNECT_TIMEOUT", "2");
        command.env("PGUSER", "postgres").env("PGDATABASE", "postgres");
        command
    }

    fn query(&self, sql: &str) -> anyhow::Result<String> {
        let output = self.client("psql").args(["-qAtc", sql]).output()?;
        ensure!(output.status.success(), "{sql}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Runs pgbench until `is_over` returns true. Restarts pgbench, which exits whenever the database stops.
    fn generate_load(&self, transactions: u32, is_over: impl Fn() -> bool) -> anyhow::Result<()> {
        while !is_over() {
            let rate = transactions.to_string();
            let mut pgbench = self.client("pgbench");
            pgbench.args(["-n", "-c", "4", "-T", "36000", "-R", &rate]);
            let mut pgbench = pgbench.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
            while !is_over() && pgbench.try_wait()?.is_none() {
                thread::sleep(POLL_INTERVAL);
            }
            let _ = pgbench.kill();
            pgbench.wait()?;
        }
        Ok(())
    }

    /// Moves the volume while a client inserts consecutive numbers. Returns the longest gap between two inserts.
    fn measure_move(&self, cluster: &Cluster, committed: &mut BTreeSet<u32>) -> anyhow::Result<Duration> {
        thread::scope(|scope| {
            let moving = scope.spawn(|| move_volume(cluster));
            let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
            for number in committed.last().map_or(0, |last| last + 1).. {
                let is_over = moving.is_finished();
                if self.query(&format!("insert into notes values ({number})")).is_ok() {
                    committed.insert(number);
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                    if is_over {
                        break;
                    }
                }
            }
            moving.join().map_err(|_| anyhow!("the volume did not move")).map(|()| longest)
        })
    }
}
