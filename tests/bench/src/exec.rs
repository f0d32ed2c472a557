//! Benchmarks `exec` into a task on another node, with three real managers: the echo latency of a key press, the output
//! throughput, and the agent's memory growth while the output is not read.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use swarm_proto::task_stream::QUEUE_CAPACITY;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::task_streams_client::TaskStreamsClient;
use swarm_proto::v1::to_task::Message as TaskRequest;
use swarm_tests::e2e::{Cluster, busybox_image};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::Report;
use super::process::{Usage, load_average};
use super::statistics::{Timings, rounded};

const NODES: u16 = 3;
const IMAGE: &str = "swarm-bench-busybox:1";
/// The interval of a fast typist, which is long enough that only one key is in flight at a time.
const KEY_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait for expected output.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Keys that are pressed in a shell
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    keys: u32,
    /// Seconds for which output is read, and is then left unread
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

/// The client side of an exec session.
struct ExecSession {
    sender: mpsc::Sender<v1::ToTask>,
    responses: Streaming<v1::FromTask>,
}

impl ExecSession {
    async fn start(channel: Channel, command: &[&str], terminal: bool) -> anyhow::Result<Self> {
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        let terminal = terminal.then_some(v1::WindowSize { columns: 80, rows: 24 });
        let args = command.iter().map(ToString::to_string).collect();
        let exec = v1::ExecCommand { args, stdin: true, terminal, ..v1::ExecCommand::default() };
        let start = v1::BeginTaskStream { task: "talk.1".to_owned(), what: Some(What::Exec(exec)) };
        sender.send(v1::ToTask { message: Some(TaskRequest::Begin(start)) }).await?;
        let mut client = TaskStreamsClient::new(channel);
        let responses = client.exec(ReceiverStream::new(queue)).await?.into_inner();
        Ok(Self { sender, responses })
    }

    async fn send(&self, message: TaskRequest) -> anyhow::Result<()> {
        Ok(self.sender.send(v1::ToTask { message: Some(message) }).await?)
    }

    /// Reads output until it contains `text`.
    async fn wait_for(&mut self, text: &str) -> anyhow::Result<()> {
        let mut shown = String::new();
        while !shown.contains(text) {
            let output = tokio::time::timeout(OUTPUT_TIMEOUT, self.output()).await;
            shown.push_str(&String::from_utf8_lossy(
                &output.with_context(|| format!("{text:?} after {shown:?}"))??,
            ));
        }
        Ok(())
    }

    /// Returns the next chunk of output, and acknowledges it.
    async fn output(&mut self) -> anyhow::Result<bytes::Bytes> {
        loop {
            match self.responses.message().await?.and_then(|message| message.message) {
                Some(TaskReply::Stdout(bytes)) => {
                    self.send(TaskRequest::Taken(1)).await?;
                    return Ok(bytes);
                }
                Some(TaskReply::Begun(_) | TaskReply::Taken(_)) => {}
                other => bail!("the command said {other:?}"),
            }
        }
    }
}

/// Runs the benchmark.
///
/// # Errors
///
/// The task is unreachable, or sends an unexpected message.
///
/// # Panics
///
/// The cluster does not start, or a host has leaked resources afterwards.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::with_managers(NODES, NODES);
    cluster.load(&busybox_image(IMAGE));
    // The task runs on a different node than the manager that the client uses, so the session is relayed.
    let create = ["service", "create", "--name", "talk", "--constraint", "node.hostname==node-3", IMAGE];
    cluster.ctl_ok(&[&create[..], &["sleep", "100000"]].concat());
    let agent = cluster.daemon_pid(3);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let (keys, read, before, after) = runtime.block_on(async {
        let channel = cluster.channel(2).await;
        let keys = press_keys(channel.clone(), options.keys).await?;
        let before = Usage::for_pid(agent)?.resident_bytes;
        let mut session = ExecSession::start(channel, &["yes"], false).await?;
        let (start, mut read) = (Instant::now(), 0);
        while start.elapsed() < Duration::from_secs(options.seconds) {
            read += session.output().await?.len();
        }
        // The client stops reading, while the command keeps producing output.
        tokio::time::sleep(Duration::from_secs(options.seconds)).await;
        anyhow::Ok((keys, read, before, Usage::for_pid(agent)?.resident_bytes))
    })?;
    cluster.finish();
    let mut report = Report::new(&["EXEC", "FIGURE", "OF"]);
    let load = format!("{} keys, load average {}", keys.count(), load_average());
    report.row("a key until it is shown, median", format!("{:.2} ms", keys.median_ms()), load);
    report.metric("key_median_ms", keys.median_ms());
    report.row("  99 of 100", format!("{:.2} ms", keys.percentile_ms(99)), String::new());
    report.metric("key_p99_ms", keys.percentile_ms(99));
    #[expect(clippy::cast_precision_loss, reason = "for people")]
    let rate = rounded(read as f64 / 1e6 / options.seconds as f64);
    report.row("output that is read", format!("{rate:.0} MB/s"), format!("{} s", options.seconds));
    report.metric("output_mb_s", rate);
    let grown = after.saturating_sub(before) >> 10;
    let details = "output that is read, and is then not".to_owned();
    report.row("the agent grew by", format!("{grown} KiB"), details);
    report.metric("agent_grown_kib", grown);
    Ok(report)
}

async fn press_keys(channel: Channel, count: u32) -> anyhow::Result<Timings> {
    let mut shell = ExecSession::start(channel, &["sh"], true).await?;
    shell.wait_for("# ").await?;
    let mut times = Vec::new();
    for number in 0..count {
        // Ctrl-C discards the input line after every 59 characters.
        let (key, shown) = if number % 60 == 59 { ("\x03", "# ") } else { ("x", "x") };
        tokio::time::sleep(KEY_INTERVAL).await;
        let start = Instant::now();
        shell.send(TaskRequest::Input(key.into())).await?;
        shell.wait_for(shown).await?;
        times.push(start.elapsed());
    }
    Timings::new(times).context("no key was pressed")
}
