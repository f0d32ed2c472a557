//! What `status` says about the restores that the leader runs.

use swarm_model::{ObjectKind, RestoreRun, RestoreState};

use super::view::{Activity, Problem, Remedy, Subject};
use crate::views::LeaderView;

fn subject(run: &RestoreRun) -> Subject {
    let name = run.next_step().map(|it| &it.volume).or(run.volumes().last()).cloned().unwrap_or_default();
    Subject { kind: ObjectKind::Volume, id: name.clone(), name }
}

fn progress(run: &RestoreRun) -> String {
    format!("{} of {} volumes are restored", run.outcomes.len(), run.steps.len())
}

fn cancel(run: &RestoreRun) -> Remedy {
    Remedy::on_any_host(format!("swarmctl volume restore --cancel {}", run.id))
}

pub(super) fn activities<'a>(view: &'a LeaderView<'_>) -> impl Iterator<Item = Activity> + 'a {
    view.store.restore_runs().filter(|it| it.state == RestoreState::Running).map(|run| Activity {
        subject: subject(run),
        description: format!("is being restored (ID {}); {}", run.id, progress(run)),
        since: run.since,
        progress: Vec::new(),
        expected_end: None,
        undo: Some(cancel(run)),
    })
}

pub(super) fn missing_keys<'a>(view: &'a LeaderView<'_>) -> impl Iterator<Item = Problem> + 'a {
    view.store.restore_runs().filter(|it| it.state == RestoreState::AwaitsKey).map(|run| {
        let cause =
            format!("the leader has changed, and the decryption key is never stored; {}", progress(run));
        let resume =
            Remedy::on_any_host(format!("swarmctl volume restore --resume {} --identity FILE", run.id));
        let problem = Problem::new(
            format!("restore {}", run.id),
            subject(run),
            "restore needs its key",
            run.since,
            cause,
        );
        Problem { remedies: vec![resume, cancel(run)], ..problem }
    })
}

/// A client that has printed a failure removes its record.
pub(super) fn unseen_failures<'a>(view: &'a LeaderView<'_>) -> impl Iterator<Item = Problem> + 'a {
    view.store.restore_runs().filter_map(|run| {
        let RestoreState::Failed(failure) = &run.state else { return None };
        let cause = format!("{}; {}", failure.reason, progress(run));
        let notice =
            Problem::new(format!("restore {}", run.id), subject(run), "restore failed", run.since, cause);
        Some(Problem {
            is_warning: true,
            remedies: vec![cancel(run).with_caution("only removes this notice")],
            ..notice
        })
    })
}
