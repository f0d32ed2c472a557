//! `volume move`: starts a move and shows its progress. The move continues even if the client disconnects.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use swarm_proto::v1;

use super::{get, node_summary};
use crate::connection::client::Client;
use crate::display::output::format_size;
use crate::failure::{Failure, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The poll interval while the service is stopped. It is short, so that the reported downtime is accurate.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to retry while the managers are unreachable, e.g. during a leader election.
pub const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the service to start on the new node.
const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct MoveOptions {
    pub name: String,
    pub node: String,
    pub detach: bool,
    pub max_pause: Option<Duration>,
    pub max_rate: Option<u64>,
    pub force: bool,
    pub adopt: bool,
}

pub async fn run(client: &Client, options: MoveOptions) -> Result<()> {
    let MoveOptions { name, node: to, detach, max_pause, max_rate, force, adopt } = options;
    let max_pause_ms =
        max_pause.map_or(0, |pause| u64::try_from(pause.as_millis()).unwrap_or(u64::MAX).max(1));
    let request = v1::MoveVolumeRequest {
        name: name.clone(),
        node: to,
        max_pause_ms,
        force,
        adopt,
        max_rate_bytes: max_rate.unwrap_or(0),
    };
    // Retrying is safe, because a repeated request continues the same move.
    let started = client.retry(|| {
        let (mut volumes, request) = (client.volumes(), request.clone());
        async move { volumes.r#move(request).await }
    });
    let started = started.await?.into_inner();
    if detach && started.r#move.is_some() {
        println!("volume {name} is being moved; see swarmctl volume inspect {name}");
        return Ok(());
    }
    wait_for_move(client, &started).await
}

/// Waits until the volume has moved and its services run, or until the move has failed.
pub async fn wait_for_move(client: &Client, started: &v1::Volume) -> Result<()> {
    let name = &started.name;
    let Some(v1::VolumeMove { to_id, .. }) = &started.r#move else {
        println!("volume {name} is on {}; no move is in progress", node_summary(started));
        return Ok(());
    };
    let (arrived, stop) = watch_progress(client, started).await?;
    if arrived.owner_id != *to_id {
        let reason = arrived.move_failure.clone();
        let failure = Failure::failed(format!(
            "the move did not complete: volume {name} stays on {} with its service",
            node_summary(&arrived)
        ));
        return Err(if reason.is_empty() { failure } else { failure.cause(reason) });
    }
    let Some(running_tasks) = wait_until_running(client, &arrived).await else {
        let services = arrived.services.join(", ");
        return Err(Failure::failed(format!(
            "volume {name} was moved to {}, but its service is not running yet",
            node_summary(&arrived)
        ))
        .hint(format!("swarmctl service ps {services}")));
    };
    let downtime = if running_tasks > 0 { stop.describe_downtime(Instant::now()) } else { String::new() };
    println!("volume {name} is on {}{downtime}", node_summary(&arrived));
    Ok(())
}

/// When a move stopped its service. A short stop can begin and end between two polls.
#[derive(Debug, Clone, Copy)]
enum StopTime {
    After(Instant),
    At(Instant),
}

impl StopTime {
    fn with_poll(self, moving: &v1::VolumeMove, now: Instant) -> Self {
        match self {
            Self::At(_) => self,
            Self::After(_) if moving.stopping => Self::At(now),
            Self::After(_) => Self::After(now),
        }
    }

    fn describe_downtime(self, now: Instant) -> String {
        let (bound, since) = match self {
            Self::After(since) => ("at most ", since),
            Self::At(since) => ("", since),
        };
        format!("; its service was down for {bound}{:.1} s", now.duration_since(since).as_secs_f64())
    }
}

/// Shows the progress until the move ends. Returns the volume and when its tasks were stopped.
async fn watch_progress(client: &Client, started: &v1::Volume) -> Result<(v1::Volume, StopTime)> {
    let (name, mut line, mut last_response) = (&started.name, ProgressLine::default(), Instant::now());
    let mut stop = started
        .r#move
        .iter()
        .fold(StopTime::After(last_response), |stop, it| stop.with_poll(it, last_response));
    loop {
        let volume = match get(client, name).await {
            Ok(volume) => volume,
            Err(_) if last_response.elapsed() < UNREACHABLE_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(failure) => {
                return Err(failure.hint(format!(
                    "the move continues in the background; see swarmctl volume inspect {name}"
                )));
            }
        };
        last_response = Instant::now();
        let Some(moving) = &volume.r#move else {
            line.finish();
            return Ok((volume, stop));
        };
        stop = stop.with_poll(moving, last_response);
        line.show(&progress_text(moving), &stage_text(moving));
        tokio::time::sleep(if moving.stopping { FAST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Waits until each started service of the volume has a running task. Returns their number, or `None` on timeout.
async fn wait_until_running(client: &Client, volume: &v1::Volume) -> Option<u64> {
    let start = Instant::now();
    while start.elapsed() < START_TIMEOUT {
        if let Ok(response) = client.services().list(v1::ListServicesRequest {}).await {
            let services = response.into_inner().services;
            let uses_volume = |service: &&v1::Service| {
                service.spec.as_ref().is_some_and(|spec| volume.services.contains(&spec.name))
            };
            if services.iter().filter(uses_volume).all(|it| {
                it.running_tasks > 0 || it.desired_tasks == 0 || it.current_lifecycle().stops_tasks()
            }) {
                return Some(services.iter().filter(uses_volume).map(|it| u64::from(it.running_tasks)).sum());
            }
        }
        tokio::time::sleep(FAST_POLL_INTERVAL).await;
    }
    None
}

/// Describes the move's stage. Without a terminal, each stage is printed once.
fn stage_text(moving: &v1::VolumeMove) -> String {
    let to = &moving.to_hostname;
    match &moving.progress {
        _ if moving.stopping => "stopping the service and copying the remaining data".to_owned(),
        Some(v1::CopyProgress { round: 1.., .. }) => downtime_estimate(moving)
            .unwrap_or_else(|| "copying data that changed since the previous pass".to_owned()),
        Some(_) | None => format!("copying to {to} while the service is running"),
    }
}

fn progress_text(moving: &v1::VolumeMove) -> String {
    match &moving.progress {
        _ if moving.waits_for_deletion => {
            format!("waiting for {} to delete its old copy of the volume", moving.to_hostname)
        }
        Some(v1::CopyProgress { total_bytes: total @ 1.., done_bytes, .. })
            if downtime_estimate(moving).is_none() =>
        {
            let percent = done_bytes.min(total) * 100 / total;
            format!(
                "{}: {} of {} ({percent} %)",
                stage_text(moving),
                format_size(*done_bytes.min(total)),
                format_size(*total)
            )
        }
        Some(_) | None => stage_text(moving),
    }
}

/// Describes the managers' downtime estimate, which excludes the service's own stop and start time. Returns `None`
/// while further copy rounds will shorten the downtime.
fn downtime_estimate(moving: &v1::VolumeMove) -> Option<String> {
    let progress = moving.progress.as_ref()?;
    let final_sync = Duration::from_millis(progress.last_round_ms?) * 3 / 2;
    let limit = Duration::from_millis(moving.max_pause_ms);
    if final_sync > limit && !progress.ready {
        return None;
    }
    let text = format!(
        "the service will be down for its restart plus {:.1} s for the final sync",
        final_sync.as_secs_f64()
    );
    Some(match final_sync > limit {
        true => format!(
            "{text}; this exceeds the limit of {:.1} s, so the service keeps running for now; to \
             raise the limit: swarmctl volume move --max-pause",
            limit.as_secs_f64()
        ),
        false => text,
    })
}

/// A progress line that is updated in place on a terminal. Without a terminal, each stage gets its own line.
#[derive(Default)]
pub struct ProgressLine {
    last: String,
}

impl ProgressLine {
    pub fn show(&mut self, progress: &str, stage: &str) {
        let is_terminal = std::io::stderr().is_terminal();
        let text = if is_terminal { progress } else { stage };
        if text.is_empty() || text == self.last {
            return;
        }
        if is_terminal {
            crate::stdio::replace_line(text)
        } else {
            eprintln!("{text}")
        }
        text.clone_into(&mut self.last);
    }

    pub fn finish(&self) {
        if std::io::stderr().is_terminal() && !self.last.is_empty() {
            eprintln!();
        }
    }
}

pub fn inspect_json(moving: &v1::VolumeMove) -> serde_json::Value {
    let progress = moving.progress.as_ref();
    serde_json::json!({
        "To": moving.to_hostname,
        "Stage": if moving.stopping { "stopping" } else { "copying" },
        "Round": progress.map(|it| it.round),
        "TotalBytes": progress.map(|it| it.total_bytes),
        "DoneBytes": progress.map(|it| it.done_bytes),
        "Status": self::progress_text(moving),
        "Pause": downtime_estimate(moving),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_downtime_is_reported_whichever_polls_see_the_stop() {
        let start = Instant::now();
        for (polls, expected) in [
            (&[][..], "at most 5.0 s"),
            (&[false, false], "at most 3.0 s"),
            (&[false, true], "3.0 s"),
            (&[false, true, true], "3.0 s"),
            (&[true, true], "4.0 s"),
        ] {
            let stop = polls.iter().zip(1..).fold(StopTime::After(start), |stop, (stopping, second)| {
                let moving = v1::VolumeMove { stopping: *stopping, ..Default::default() };
                stop.with_poll(&moving, start + Duration::from_secs(second))
            });
            let text = stop.describe_downtime(start + Duration::from_secs(5));
            assert_eq!(text, format!("; its service was down for {expected}"), "{polls:?}");
        }
    }
}
