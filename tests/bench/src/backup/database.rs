//! Runs PostgreSQL, MariaDB or SQLite as a service, from the programs that are installed on this machine.

use anyhow::{Context, bail, ensure};
use swarm_tests::e2e::{Cluster, Output, ensure, eventually};
use swarm_tests::host_programs::{PROGRAM_DIRECTORIES, bind_mount_flags};
use swarm_tests::programs::{POSTGRES, Program};

/// The servers do not run as root. The busybox image has a user with this ID.
const AS_USER: &str = "/usr/bin/setpriv --reuid 1000 --regid 1000 --clear-groups";

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Engine {
    Postgres,
    Mariadb,
    Sqlite,
}

impl Engine {
    pub fn name(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::Mariadb => "mariadb",
            Self::Sqlite => "sqlite",
        }
    }

    /// The directories below `/` that are volumes. The first one has the tables.
    pub fn directories(self) -> &'static [&'static str] {
        match self {
            Self::Postgres => &["data", "wal"],
            Self::Mariadb | Self::Sqlite => &["data"],
        }
    }

    pub fn program(self) -> Program {
        match self {
            Self::Postgres => POSTGRES,
            Self::Mariadb => Program::debian("/usr/sbin/mariadbd", "mariadb-server-core mariadb-client-core"),
            Self::Sqlite => Program::debian("/usr/bin/sqlite3", "sqlite3"),
        }
    }

    fn program_directory(self) -> anyhow::Result<String> {
        Ok(self.program().path()?.parent().context("a directory")?.display().to_string())
    }

    /// The task's script. The log is small, so that it is reused during a backup and cannot repair a slow copy.
    fn server(self, mib: u64) -> String {
        let log_mib = (mib / 8).max(4);
        match self {
            Self::Postgres => format!(
                "chown 1000 /data /wal; [ -e /data/db ] || {AS_USER} initdb -D /data/db -X /wal/db -U postgres \
                 -A trust --no-locale --no-sync --data-checksums --wal-segsize 1 || exit; \
                 exec {AS_USER} postgres -D /data/db -k /tmp -h '' -c min_wal_size=2MB -c max_wal_size={log_mib}MB"
            ),
            // A new InnoDB directory survives a crash only after its first checkpoint, which the bootstrap run writes.
            Self::Mariadb => format!(
                "mkdir -p /data/bench; chown 1000 /data /data/bench; \
                 server='{AS_USER} mariadbd --no-defaults --datadir=/data --socket=/tmp/socket --skip-networking \
                 --skip-grant-tables --innodb-log-file-size={log_mib}M --innodb-log-buffer-size=2M'; \
                 [ -e /data/ibdata1 ] || $server --bootstrap </dev/null || exit; exec $server"
            ),
            // SQLite has no server. Its clients run in the task.
            Self::Sqlite => "exec sleep 1000000".to_owned(),
        }
    }

    /// A client that reads SQL from stdin, prints each value without decoration, and exits at the first error.
    fn client(self) -> &'static str {
        match self {
            Self::Postgres => "psql -h /tmp -U postgres -qAtX -v ON_ERROR_STOP=1",
            Self::Mariadb => "mariadb --no-defaults -S /tmp/socket -NB --unbuffered bench",
            Self::Sqlite => "sqlite3 -batch -bail /data/db",
        }
    }

    /// The statements that come before the first table is created.
    pub fn preamble(self) -> &'static str {
        match self {
            Self::Postgres => "create extension amcheck;",
            Self::Mariadb => "",
            Self::Sqlite => "pragma journal_mode = wal;",
        }
    }

    /// A table expression with the numbers from 1 to `last` in the column `value`.
    pub fn series(self, last: usize) -> String {
        match self {
            Self::Postgres => format!("generate_series(1, {last}) as series(value)"),
            Self::Mariadb => format!("(select seq as value from seq_1_to_{last}) as series"),
            Self::Sqlite => format!("generate_series(1, {last})"),
        }
    }

    /// The engine's own integrity check, and its output for an intact database.
    fn integrity_check(self) -> (&'static str, &'static str) {
        match self {
            Self::Postgres => ("pg_amcheck -h /tmp -U postgres --heapallindexed --parent-check postgres", ""),
            Self::Mariadb => (
                "mariadb-check --no-defaults -S /tmp/socket --check --extended bench items writes",
                "bench.items OK bench.writes OK",
            ),
            Self::Sqlite => ("sqlite3 /data/db 'pragma integrity_check'", "ok"),
        }
    }
}

/// A service with its own volumes.
pub struct Database<'a> {
    pub cluster: &'a Cluster,
    pub engine: Engine,
    pub service: String,
    /// The approximate size of the tables.
    pub mib: u64,
}

impl Database<'_> {
    pub fn volume(&self, directory: &str) -> String {
        format!("{}-{directory}", self.service)
    }

    /// Creates the service and waits until the database accepts a query. Fails if the server exits.
    pub fn start(&self) -> anyhow::Result<()> {
        let mut create = format!(
            "service create --detach --name {} --restart-condition none --stop-signal KILL \
             --env PATH={}:/bin:/usr/bin --mount type=tmpfs,target=/tmp",
            self.service,
            self.engine.program_directory()?
        );
        for directory in self.engine.directories() {
            create += &format!(" --mount source={},target=/{directory}", self.volume(directory));
        }
        let (binds, script) = (bind_mount_flags(PROGRAM_DIRECTORIES), self.engine.server(self.mib));
        let words = create.split_whitespace().chain(binds.iter().map(String::as_str));
        self.cluster.ctl_ok(&words.chain(["busybox:1", "sh", "-c", &script]).collect::<Vec<_>>());
        let exited = eventually(&format!("{} starts or exits", self.service), || {
            let mut tasks = self.cluster.tasks(&self.service).into_iter();
            match tasks.find(|task| matches!(task.state.as_str(), "Failed" | "Complete" | "Rejected")) {
                Some(task) => Ok(Some(task)),
                None => self.query("select 1;").map(|_| None).map_err(|error| error.to_string()),
            }
        });
        let Some(task) = exited else { return Ok(()) };
        let Output { stdout, stderr, .. } =
            self.cluster.ctl(&["service", "logs", "--tail", "10", &self.service]);
        bail!("the server did not start: {}\n{stdout}{stderr}", task.error)
    }

    /// The arguments of `swarmctl` that start a client in the task.
    pub fn client_arguments(&self) -> String {
        format!("exec -i {} {}", self.service, self.engine.client())
    }

    /// Runs SQL and returns the resulting values, separated by spaces.
    pub fn query(&self, sql: &str) -> anyhow::Result<String> {
        let script = format!("echo \"$0\" | {}", self.engine.client());
        let output = self.cluster.ctl(&["exec", &self.service, "sh", "-c", &script, sql]);
        ensure!(output.code == 0, "a query failed: {}", output.stderr);
        Ok(output.unwrapped())
    }

    pub fn check_integrity(&self) -> anyhow::Result<()> {
        let (command, expected) = self.engine.integrity_check();
        let output = self.cluster.ctl(&format!("exec {} {command}", self.service));
        ensure!(output.code == 0 && output.unwrapped() == expected, "the integrity check failed: {output:?}");
        Ok(())
    }

    /// Removes the service and its volumes, if they exist.
    pub fn remove(&self) {
        self.cluster.ctl(&["service", "rm", &self.service]);
        for volume in self.engine.directories().iter().map(|directory| self.volume(directory)) {
            eventually(&format!("volume {volume} is removed"), || {
                let output = self.cluster.ctl(&["volume", "rm", "--force", &volume]);
                ensure(output.code == 0, output)
            });
        }
    }
}
