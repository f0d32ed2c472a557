//! Reads the resource usage of processes from `/proc`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const SETTLE_TIME: Duration = Duration::from_millis(300);

/// The cumulative CPU time and the current memory of a process.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    pub cpu: Duration,
    pub resident_bytes: u64,
}

impl Usage {
    pub fn for_pid(pid: u32) -> anyhow::Result<Self> {
        Ok(Self { cpu: cpu_time(pid)?, resident_bytes: status_bytes(pid, "VmRSS:")? })
    }

    /// The CPU time used since `before`, with the current memory usage.
    pub fn since(self, before: Self) -> Self {
        Self { cpu: self.cpu.saturating_sub(before.cpu), ..self }
    }
}

pub fn peak_memory_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, "VmHWM:")
}

pub fn anonymous_bytes(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, "RssAnon:")
}

/// The write calls and bytes of a thread, to files and sockets.
#[derive(Debug, Clone, Copy)]
pub struct WriteCounters {
    pub calls: u64,
    pub bytes: u64,
}

pub fn write_counters(pid: u32, thread: &str) -> anyhow::Result<WriteCounters> {
    let threads = format!("/proc/{pid}/task");
    for entry in fs::read_dir(&threads).context(threads)? {
        let path = entry?.path();
        if fs::read_to_string(path.join("comm")).unwrap_or_default().trim() == thread {
            let io = fs::read_to_string(path.join("io"))?;
            let count = |field: &str| {
                let line = io.lines().find_map(|line| line.strip_prefix(field));
                line.context("a thread has its counts")?.trim().parse::<u64>().context("a number")
            };
            return Ok(WriteCounters { calls: count("syscw:")?, bytes: count("wchar:")? });
        }
    }
    anyhow::bail!("process {pid} has no thread {thread}")
}

/// The 1-minute load average. Results are unreliable if the machine is busy with other work.
pub fn load_average() -> String {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_ascii_whitespace().next().unwrap_or("unknown").to_owned()
}

/// Pauses before a measurement, so that it does not pay for the last one, e.g. for the removal of a network namespace.
pub fn settle() {
    std::thread::sleep(SETTLE_TIME);
}

fn status_bytes(pid: u32, field: &str) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/status");
    let status = fs::read_to_string(&path).context(path)?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.split_ascii_whitespace().next());
    let kib: u64 = value.context("a process has memory")?.parse()?;
    Ok(kib << 10)
}

/// The user and system CPU time of all threads of a process.
fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    /// The number of fields in `stat` between the command name, which may contain any character, and `utime`.
    const FIELDS_BETWEEN: usize = 11;
    let path = format!("/proc/{pid}/stat");
    let stat = fs::read_to_string(&path).context(path)?;
    let (_, fields) = stat.rsplit_once(')').context("a process has a command")?;
    let times = fields.split_ascii_whitespace().skip(FIELDS_BETWEEN).take(2);
    let ticks: u64 = times.map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    Ok(Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

/// Raises the open-file limit to `count` if it is lower. Each connection needs a file descriptor.
pub fn raise_open_file_limit(count: u64) -> anyhow::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < count) {
        let limit = Rlimit { current: Some(count), maximum: maximum.map(|maximum| maximum.max(count)) };
        setrlimit(Resource::Nofile, limit)
            .with_context(|| format!("{count} open files are needed: ulimit -n"))?;
    }
    Ok(())
}

/// A command that runs `program` in the network namespace of the process `pid`.
pub fn command_in_namespace(pid: i32, program: &Path) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/proc/{pid}/ns/net")).arg(program);
    command
}
