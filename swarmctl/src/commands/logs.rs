//! `logs`, `service logs`, `stack logs` and `compose logs`: stored lines in time order, then new lines as they arrive.

mod follower;
mod sorter;
mod target;
mod unfinished;

use std::collections::{BTreeMap, HashMap};
use std::io::Write;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::SelectAll;
use swarm_client::{Container, ProjectState};
use swarm_model::terminal_text::escape_line;
use swarm_proto::v1;
use tokio::time::Instant;

use super::time_flag;
use crate::cli::{LogDisplayArgs, LogSource, LogsArgs};
use crate::connection::client::Client;
use crate::display::interrupt::wait_for_ctrl_c;
use crate::display::output::{rfc3339, short_id};
use crate::failure::{Failure, Result};
pub use follower::LogFollower;
use sorter::{Sorter, TailScope};
pub use target::LogTarget;
use unfinished::{LineJoiner, OpenLine};

/// How long `--follow` waits for the next already stored log line. The task's node may have failed.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(5);

type LogStreams = SelectAll<tonic::Streaming<v1::LogEntry>>;
/// The last stored entry of each task, by task ID.
type LastStoredEntries = HashMap<String, v1::LogEntry>;

/// The stored lines that a followed request still has to send.
struct Backlog {
    /// The number of searches that have not marked the end of their stored lines.
    searches: usize,
    last_entries: LastStoredEntries,
}

pub async fn run(client: &Client, args: LogsArgs) -> Result<()> {
    show(client, vec![LogTarget::resolve(client, &args.target).await?], &args.lines).await
}

pub async fn show(client: &Client, targets: Vec<LogTarget>, lines: &LogDisplayArgs) -> Result<()> {
    // The dashboard shows stderr as warnings.
    let stderr = if swarm_ui::is_dashboard_command() { StderrMode::Merged } else { StderrMode::Separate };
    show_logs(client, targets, lines, stderr).await
}

/// Like [`show`], but prints the containers' stderr to stdout, as Compose does.
pub async fn show_merged(client: &Client, targets: Vec<LogTarget>, lines: &LogDisplayArgs) -> Result<()> {
    show_logs(client, targets, lines, StderrMode::Merged).await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StderrMode {
    Separate,
    Merged,
}

impl StderrMode {
    fn print(self, is_stderr: bool, text: &[u8]) -> std::io::Result<()> {
        if is_stderr && self == Self::Separate {
            return std::io::stderr().write_all(text);
        }
        let mut stdout = std::io::stdout().lock();
        stdout.write_all(text)?;
        stdout.flush()
    }
}

async fn show_logs(
    client: &Client,
    targets: Vec<LogTarget>,
    lines: &LogDisplayArgs,
    stderr: StderrMode,
) -> Result<()> {
    tokio::select! {
        result = stream_logs(client, targets, lines, stderr) => result,
        () = wait_for_ctrl_c() => Ok(()),
    }
}

async fn stream_logs(
    client: &Client,
    targets: Vec<LogTarget>,
    options: &LogDisplayArgs,
    stderr: StderrMode,
) -> Result<()> {
    let time = |flag, text: &Option<String>| {
        text.as_deref().map(|text| time_flag::parse_micros(flag, text)).transpose()
    };
    let (tail, since) = (parse_tail(&options.tail)?, time("--since", &options.since)?.unwrap_or(0));
    let printer = Printer { options, stderr, tail, until: time("--until", &options.until)? };
    let follow = options.follow && printer.remaining_time() != Duration::ZERO;
    let filters = v1::SubscribeLogsRequest { follow, tail, since, ..printer.search_filters() };
    let (mut entries, mut live) = (LogStreams::new(), Vec::new());
    for mut target in targets {
        match target.search(client, options, &filters).await? {
            Some(found) => entries.push(found),
            None => live.append(&mut target.live),
        }
    }
    let subscribe = async |follow, tail| -> Result<Vec<_>> {
        let mut streams = Vec::new();
        for target in &live {
            let request = v1::SubscribeLogsRequest { follow, tail, since, ..target.clone() };
            streams.push(client.logs().subscribe(request).await?.into_inner());
        }
        Ok(streams)
    };
    let mut backlog = follow.then(|| Backlog { searches: entries.len(), last_entries: HashMap::new() });
    // Only a search marks where old lines end, so first request the last stored line of each other task.
    if let Some(backlog) = backlog.as_mut().filter(|_| tail != Some(0)) {
        backlog.last_entries =
            last_stored_entries(subscribe(false, Some(1)).await?.into_iter().collect()).await?;
    }
    // Only a search applies --until on the nodes, and --tail must follow it.
    entries.extend(subscribe(follow, tail.filter(|tail| printer.until.is_none() || *tail == 0)).await?);
    let mut sorter = Sorter::default();
    let (mut joiner, mut open) = (LineJoiner::default(), OpenLine::default());
    let collected = printer.collect(&mut entries, backlog, &mut sorter, &mut joiner).await;
    printer.print_sorted(sorter).await?;
    joiner.finish().iter().try_for_each(|entry| printer.print(entry, &mut open))?;
    let result = match collected {
        Ok(()) => tokio::time::timeout(printer.remaining_time(), printer.follow(entries, &mut open))
            .await
            .unwrap_or(Ok(())),
        failure => failure,
    };
    printer.end_line(open.advance(None))?;
    result
}

async fn last_stored_entries(mut entries: LogStreams) -> Result<LastStoredEntries> {
    let mut ends = LastStoredEntries::new();
    while let Some(entry) = entries.next().await.transpose()? {
        if entry.notice.is_empty() {
            ends.insert(entry.task_id.clone(), entry);
        }
    }
    Ok(ends)
}

struct Printer<'a> {
    options: &'a LogDisplayArgs,
    stderr: StderrMode,
    tail: Option<u64>,
    until: Option<u64>,
}

impl Printer<'_> {
    fn search_filters(&self) -> v1::SubscribeLogsRequest {
        let source = match self.options.source {
            Some(LogSource::All) => v1::LogSource::All,
            None if self.options.searches_history() => v1::LogSource::All,
            Some(LogSource::Output) | None => v1::LogSource::Output,
            Some(LogSource::Access) => v1::LogSource::Access,
        };
        v1::SubscribeLogsRequest {
            grep: self.options.grep.clone().unwrap_or_default(),
            ignore_case: self.options.ignore_case,
            until: self.until.map_or(0, |until| until.max(1)),
            source: source.into(),
            mark_caught_up: true,
            ..Default::default()
        }
    }

    fn remaining_time(&self) -> Duration {
        let now = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0);
        self.until.map_or(Duration::MAX, |until| Duration::from_micros(until.saturating_sub(now)))
    }

    /// Reads log lines into `sorter` until the end of `backlog` or, without one, until EOF.
    async fn collect(
        &self,
        entries: &mut LogStreams,
        mut backlog: Option<Backlog>,
        sorter: &mut Sorter,
        joiner: &mut LineJoiner,
    ) -> Result<()> {
        let mut deadline = Instant::now() + BACKLOG_TIMEOUT;
        while backlog.as_ref().is_none_or(|it| it.searches > 0 || !it.last_entries.is_empty()) {
            let entry = tokio::select! {
                entry = entries.next() => entry.transpose()?,
                () = tokio::time::sleep_until(deadline), if backlog.as_ref().is_some_and(|it| it.searches == 0) => None,
            };
            let Some(entry) = entry else { break };
            if self.is_shown(&entry)
                && let Some(line) = joiner.push(entry.clone())
            {
                let text = self.format(&line);
                sorter.push(&line, text, self.tail_scope(&line)).map_err(sort_failure)?;
            }
            if sorter.is_full() {
                eprintln!(
                    "warning: the logs are too large to sort at once, so some lines may be out of order"
                );
                self.print_sorted(std::mem::take(sorter)).await?;
            }
            let Some(Backlog { searches, last_entries: ends }) = &mut backlog else { continue };
            if entry.caught_up {
                *searches = searches.saturating_sub(1);
                deadline = Instant::now() + BACKLOG_TIMEOUT;
            } else if let Some(end) = ends.get(&entry.task_id) {
                deadline = Instant::now() + BACKLOG_TIMEOUT;
                if entry.at > end.at || (entry.at == end.at && entry.line == end.line) {
                    ends.remove(&entry.task_id);
                }
            }
        }
        Ok(())
    }

    /// The nodes apply --tail to each task and access log. Matches and requests are counted across all.
    fn tail_scope(&self, line: &v1::LogEntry) -> TailScope {
        // The tasks of one container share a prefix.
        let prefixes = &self.options.prefixes;
        let prefix = prefixes.get(&line.task_id);
        if let Some(number) = prefixes.values().position(|it| Some(it) == prefix) {
            return TailScope::Container(number as u64);
        }
        match (self.options.grep.is_some() || line.access, self.until) {
            (true, _) => TailScope::AllTasks,
            (false, Some(_)) => TailScope::EachTask,
            (false, None) => TailScope::Unlimited,
        }
    }

    async fn print_sorted(&self, sorter: Sorter) -> Result<()> {
        let mut sorted = sorter.finish(self.tail).map_err(sort_failure)?;
        while let Some(line) = sorted.pop().map_err(sort_failure)? {
            self.stderr.print(line.stderr, &line.text)?;
            // Lets the runtime handle Ctrl-C.
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    async fn follow(&self, mut entries: LogStreams, open: &mut OpenLine) -> Result<()> {
        while let Some(entry) = entries.next().await.transpose()? {
            if self.is_shown(&entry) {
                self.print(&entry, open)?;
            }
        }
        Ok(())
    }

    fn print(&self, entry: &v1::LogEntry, open: &mut OpenLine) -> std::io::Result<()> {
        let is_continued = open.is_continued_by(entry);
        self.end_line(open.advance(Some(entry)))?;
        if !is_continued {
            return self.stderr.print(entry.stderr, &self.format(entry));
        }
        self.stderr.print(entry.stderr, &entry.line)?;
        self.stderr.print(entry.stderr, if entry.partial { b"" } else { b"\n" })
    }

    /// Terminates an unfinished line on stderr (`Some(true)`) or stdout (`Some(false)`). Does nothing with `--raw`.
    fn end_line(&self, stderr: Option<bool>) -> std::io::Result<()> {
        stderr.filter(|_| !self.options.raw).map_or(Ok(()), |stderr| self.stderr.print(stderr, b"\n"))
    }

    /// Whether to print `entry` as a log line. False after `--until`, and for notices, which are printed here.
    fn is_shown(&self, entry: &v1::LogEntry) -> bool {
        if !entry.notice.is_empty() {
            eprintln!("{}", entry.notice);
            return false;
        }
        !entry.caught_up && self.until.is_none_or(|until| entry.at <= until)
    }

    fn format(&self, entry: &v1::LogEntry) -> Vec<u8> {
        let mut line = Vec::with_capacity(entry.line.len() + 64);
        let prefix = self.options.prefixes.get(&entry.task_id);
        if let Some(prefix) = prefix.filter(|_| !self.options.raw) {
            line.extend_from_slice(escape_line(prefix).as_bytes());
        }
        if self.options.timestamps {
            line.extend_from_slice(format!("{} ", rfc3339(entry.at)).as_bytes());
        }
        if !self.options.raw && prefix.is_none() {
            let task = short_id(&entry.task_id, self.options.no_trunc);
            let source = match (entry.access, self.options.no_task_ids) {
                (true, _) => "access".to_owned(),
                (false, true) => entry.slot.to_string(),
                (false, false) => format!("{}.{task}", entry.slot),
            };
            let origin = format!("{}.{source}@{}", entry.service_name, entry.node_hostname);
            line.extend_from_slice(format!("{}    | ", escape_line(&origin)).as_bytes());
        }
        line.extend_from_slice(&entry.line);
        if !entry.partial {
            line.push(b'\n');
        }
        line
    }
}

/// Returns Compose's prefix for each task that has run one of the `containers`, by task ID.
pub fn container_prefixes(state: &ProjectState, containers: &[Container<'_>]) -> BTreeMap<String, String> {
    let width = containers.iter().map(|it| it.short_name().len() + 1).max().unwrap_or(0);
    let mut prefixes = BTreeMap::new();
    for container in containers {
        let prefix = format!("{:<width$} | ", container.short_name());
        prefixes.extend(state.runs_of(container).map(|task| (task.id.clone(), prefix.clone())));
    }
    prefixes
}

fn sort_failure(error: std::io::Error) -> Failure {
    Failure::failed(format!(
        "cannot sort the logs in the temporary directory {}",
        std::env::temp_dir().display()
    ))
    .cause(error.to_string())
    .hint("set TMPDIR to a writable directory with free space, or use --tail or --since")
}

fn parse_tail(text: &str) -> Result<Option<u64>> {
    if text == "all" {
        return Ok(None);
    }
    text.parse()
        .map(Some)
        .map_err(|_| Failure::usage(format!("invalid --tail {text:?}: must be a number or \"all\"")))
}
