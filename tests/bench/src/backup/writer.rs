//! The write load on a database, and the check that a restored database has those writes.
//!
//! Transaction N inserts N into `writes`, and changes a counter and an indexed column in random rows of `items`.

use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use swarm_test_support::{BoundedReader, SetOnDrop};
use swarm_tests::e2e::KillOnDrop;

use super::database::Database;

const ITEMS_PER_MIB: usize = 1024;
/// With this payload, a row and its index entries take about 1 KiB.
const PAYLOAD_BYTES: usize = 900;
const ITEMS_PER_TRANSACTION: usize = 10;
/// These transactions come just before each backup, so that its newest writes are only in the database's log.
const LEADING_TRANSACTIONS: u32 = 20;

/// A client that runs in the database's task.
pub struct Writer {
    _client: KillOnDrop,
    stdin: ChildStdin,
    stdout: BufReader<BoundedReader<ChildStdout>>,
    items: usize,
    /// The time between two transactions during an action.
    delay: Duration,
    /// The number of the last transaction that the database has acknowledged.
    acknowledged: u64,
}

/// The result of an action that ran under write load.
pub struct UnderLoad<T> {
    pub result: T,
    /// The number of the last transaction that was acknowledged before the action began.
    pub acknowledged: u64,
    /// The duration of the slowest transaction during the action.
    pub longest_stall: Duration,
}

fn item_count(database: &Database) -> usize {
    database.mib as usize * ITEMS_PER_MIB
}

impl Writer {
    /// Creates and fills the tables, and connects.
    pub fn start(database: &Database, delay: Duration) -> anyhow::Result<Self> {
        let items = item_count(database);
        let payload = hex::encode(rand::random::<[u8; PAYLOAD_BYTES / 2]>());
        database.query(&format!(
            "{} create table writes (number int primary key); \
             create table items (id int primary key, changes int, tag int, payload text); \
             insert into items select value, 0, value, '{payload}' from {}; \
             create index items_tag on items (tag);",
            database.engine.preamble(),
            database.engine.series(items)
        ))?;
        let mut command = database.cluster.ctl_command(1, &database.client_arguments());
        let mut client = KillOnDrop(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let stdin = client.0.stdin.take().context("stdin is not piped")?;
        let stdout =
            BufReader::new(BoundedReader::new(client.0.stdout.take().context("stdout is not piped")?));
        Ok(Self { _client: client, stdin, stdout, items, delay, acknowledged: 0 })
    }

    /// Commits transactions before, during and after `action`.
    pub fn during<T>(&mut self, action: impl FnOnce() -> T) -> anyhow::Result<UnderLoad<T>> {
        for _ in 0..LEADING_TRANSACTIONS {
            self.commit()?;
        }
        let (acknowledged, is_over) = (self.acknowledged, AtomicBool::new(false));
        thread::scope(|scope| {
            let load = scope.spawn(|| {
                let mut longest = Duration::ZERO;
                while !is_over.load(Ordering::Relaxed) {
                    longest = longest.max(self.commit()?);
                    thread::sleep(self.delay);
                }
                anyhow::Ok(longest.max(self.commit()?))
            });
            let result = {
                let _stop = SetOnDrop(&is_over);
                action()
            };
            let longest_stall = load.join().map_err(|_| anyhow!("the database is not responding"))??;
            Ok(UnderLoad { result, acknowledged, longest_stall })
        })
    }

    /// Commits the next transaction, and returns the time until its acknowledgement.
    fn commit(&mut self) -> anyhow::Result<Duration> {
        let number = self.acknowledged + 1;
        let indexes = rand::seq::index::sample(&mut rand::rng(), self.items, ITEMS_PER_TRANSACTION);
        let ids = indexes.iter().map(|index| (index + 1).to_string()).collect::<Vec<_>>().join(", ");
        let sql = format!(
            "begin; insert into writes values ({number}); \
             update items set changes = changes + 1, tag = {} where id in ({ids}); commit; select {number};\n",
            rand::random_range(0..self.items)
        );
        let (start, mut response) = (Instant::now(), String::new());
        self.stdin.write_all(sql.as_bytes()).context("the client has exited")?;
        self.stdout.get_mut().renew();
        self.stdout.read_line(&mut response)?;
        ensure!(response.trim().parse() == Ok(number), "transaction {number} failed: {response:?}");
        self.acknowledged = number;
        Ok(start.elapsed())
    }
}

/// Checks that the database has all transactions up to `acknowledged`, and that later ones are complete and in sequence.
pub fn check_writes(database: &Database, acknowledged: u64) -> anyhow::Result<()> {
    let found = database.query(&format!(
        "select count(*) from writes where number <= {acknowledged}; \
         select count(*) from items; \
         select max(number) - count(*) from writes; \
         select sum(changes) - {ITEMS_PER_TRANSACTION} * (select count(*) from writes) from items;"
    ))?;
    let expected = format!("{acknowledged} {} 0 0", item_count(database));
    ensure!(
        found == expected,
        "acknowledged writes, items, gaps and unmatched changes are {found}, expected {expected}"
    );
    Ok(())
}
