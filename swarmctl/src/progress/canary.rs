//! Decides when a command stops waiting for a canary update, which may wait for traffic or an operator indefinitely.

use std::time::Instant;

use swarm_proto::v1;
use v1::canary_step::Wait;
use v1::update_status::State;

use super::convergence::{Goal, GoalStatus, ServiceProgress};

/// Describes a canary update that waits for traffic or an operator. Returns `None` for other updates.
pub fn canary_wait_notice(progress: &ServiceProgress) -> Option<String> {
    let (name, update) = (&progress.service.spec.as_ref()?.name, progress.service.update.as_ref()?);
    let message = &update.message;
    match update.canary?.waits_for() {
        Wait::Interval => None,
        Wait::Traffic => Some(format!(
            "{name}: {message}\nthe update of {name} is not finished and continues in the cluster"
        )),
        Wait::Promotion => Some(format!("{name}: {message}")),
    }
}

pub fn is_canary_waiting(progress: &ServiceProgress) -> bool {
    let step = progress.service.update.as_ref().and_then(|update| update.canary);
    step.is_some_and(|step| step.waits_for() != Wait::Interval)
}

/// Whether a canary is waiting, and each unfinished service is such a canary or depends on an unfinished one.
pub fn is_rollout_waiting(services: &[ServiceProgress], now: Instant) -> bool {
    if !services.iter().any(is_canary_waiting) {
        return false;
    }
    let unfinished: Vec<&ServiceProgress> =
        services.iter().filter(|progress| is_unfinished(progress, now)).collect();
    let specs = unfinished.iter().filter_map(|progress| progress.service.spec.as_ref());
    let names: Vec<&String> = specs.map(|spec| &spec.name).collect();
    unfinished.iter().all(|progress| {
        let mut dependencies = progress.service.spec.iter().flat_map(|spec| &spec.depends_on);
        is_canary_waiting(progress) || dependencies.any(|dependency| names.contains(&&dependency.service))
    })
}

fn is_unfinished(progress: &ServiceProgress, now: Instant) -> bool {
    let service = &progress.service;
    let is_stopped = service.is_stopped();
    let is_paused =
        service.update.as_ref().is_some_and(|it| matches!(it.state(), State::Paused | State::RollbackPaused));
    // A service with failing tasks is still unfinished, because only the managers can fail the deployment.
    !is_stopped
        && !is_paused
        && matches!(progress.goal_status(Goal::Updated, now), GoalStatus::InProgress | GoalStatus::Failed(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn updating(name: &str, wait: Option<Wait>, dependencies: &[&str]) -> ServiceProgress {
        let dependency = |name: &&str| v1::Dependency { service: (*name).to_owned(), ..Default::default() };
        let depends_on = dependencies.iter().map(dependency).collect();
        let spec = v1::ServiceSpec { name: name.to_owned(), depends_on, ..Default::default() };
        let canary = wait.map(|wait| v1::CanaryStep { percent: 5, waits_for: wait.into() });
        let state = State::Updating.into();
        let message = "m".to_owned();
        let update = v1::UpdateStatus { state, message, canary, ..Default::default() };
        ServiceProgress::new(v1::Service { spec: Some(spec), update: Some(update), ..Default::default() })
    }

    #[test]
    fn only_traffic_and_promotion_end_the_wait() {
        let notice = |wait| canary_wait_notice(&updating("web", Some(wait), &[]));
        assert_eq!(notice(Wait::Interval), None);
        assert_eq!(notice(Wait::Promotion).unwrap(), "web: m");
        assert!(notice(Wait::Traffic).unwrap().ends_with("is not finished and continues in the cluster"));
    }

    #[test]
    fn a_rollout_waits_only_for_independent_services() {
        let with =
            |other| is_rollout_waiting(&[updating("web", Some(Wait::Promotion), &[]), other], Instant::now());
        assert!(with(updating("api", Some(Wait::Traffic), &[])));
        assert!(with(updating("worker", None, &["web"])));
        assert!(!with(updating("worker", None, &[])));
        assert!(!with(updating("api", Some(Wait::Interval), &[])));
    }
}
