//! Validates health checks and hooks.

use std::time::Duration;

use super::{check_strings, invalid_field};
use crate::{Command, ContainerSpec, HealthCheck, HealthTest, Hook, ServiceSpec, SpecError, only_tcp_port};

/// The longest interval, period or timeout of a health check or hook. Multiplied by any retry count, it fits a `Duration`.
const MAX_DURATION: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// The longest URL path, including its query, that common servers accept.
const MAX_PATH_BYTES: usize = 8 << 10;

pub(super) fn check(spec: &ContainerSpec) -> Result<(), SpecError> {
    spec.health.iter().try_for_each(check_health)?;
    check_hook("post-start", spec.post_start.as_ref())?;
    check_hook("pre-stop", spec.pre_stop.as_ref())
}

/// Checks that an HTTP health check without a port has exactly one published TCP port to use.
pub(super) fn check_port(spec: &ServiceSpec) -> Result<(), SpecError> {
    let test = spec.task.container.health.as_ref().and_then(|check| check.test.as_ref());
    if let Some(HealthTest::Http { port: None, path }) = test
        && only_tcp_port(&spec.ports).is_none()
    {
        let reason = format!(
            "a port is required unless the service publishes exactly one TCP port; \
                 write e.g. 8080{path}"
        );
        return Err(invalid_field("health-http", reason));
    }
    Ok(())
}

fn check_health(check: &HealthCheck) -> Result<(), SpecError> {
    check_duration("health-interval", check.interval)?;
    check_duration("health-timeout", check.timeout)?;
    check_duration("health-start-period", check.start_period)?;
    check_duration("health-start-interval", check.start_interval)?;
    match &check.test {
        None | Some(HealthTest::Off) => Ok(()),
        Some(HealthTest::Command(Command::Shell(line))) => check_strings("health-cmd", [line]),
        Some(HealthTest::Command(command)) => check_command("health-cmd", command),
        Some(HealthTest::Http { port, path }) => {
            let printable = path.bytes().all(|byte| byte.is_ascii_graphic());
            if *port == Some(0) {
                return Err(invalid_field(
                    "health-http",
                    "invalid port 0: must be between 1 and 65535".to_owned(),
                ));
            }
            if !path.starts_with('/') || !printable || path.len() > MAX_PATH_BYTES {
                let shown: String = path.chars().take(80).collect();
                return Err(invalid_field(
                    "health-http",
                    format!("invalid URL path {shown:?}: expected e.g. /healthz"),
                ));
            }
            Ok(())
        }
        Some(HealthTest::Tcp { port: 0 }) => {
            Err(invalid_field("health-tcp", "invalid port 0: must be between 1 and 65535".to_owned()))
        }
        Some(HealthTest::Tcp { .. }) => Ok(()),
    }
}

fn check_hook(field: &'static str, hook: Option<&Hook>) -> Result<(), SpecError> {
    let Some(Hook { command, timeout }) = hook else { return Ok(()) };
    check_duration(field, Some(*timeout))?;
    check_command(field, command)
}

fn check_command(field: &'static str, command: &Command) -> Result<(), SpecError> {
    let program = match command {
        Command::Exec(arguments) => {
            check_strings(field, arguments)?;
            arguments.first()
        }
        Command::Shell(line) => {
            check_strings(field, [line])?;
            Some(line)
        }
    };
    match program {
        Some(program) if !program.trim().is_empty() => Ok(()),
        Some(_) | None => Err(invalid_field(field, "the command is empty".to_owned())),
    }
}

fn check_duration(field: &'static str, time: Option<Duration>) -> Result<(), SpecError> {
    match time {
        Some(time) if time < HealthCheck::MIN_DURATION => {
            Err(invalid_field(field, "must be at least 1ms".to_owned()))
        }
        Some(time) if time > MAX_DURATION => {
            Err(invalid_field(field, "must be at most 100 years".to_owned()))
        }
        Some(_) | None => Ok(()),
    }
}
