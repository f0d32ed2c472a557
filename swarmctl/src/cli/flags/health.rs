//! The flags for health checks and lifecycle hooks.

use std::time::Duration;

use clap::Args;
use swarm_proto::v1;
use v1::health_check::{Http, Off, Test};

use super::task::to_micros;
use crate::cli::parse;

/// The flags that tune a health check, and therefore conflict with `--no-healthcheck`.
const TUNING_FLAGS: [&str; 5] =
    ["health_interval", "health_timeout", "health_retries", "health_start_period", "health_start_interval"];

#[derive(Debug, Default, Args)]
pub struct HealthFlags {
    /// Health check command: a shell line or ["program","argument"]; '' uses the image's check
    #[arg(long, value_parser = parse::command, value_name = "COMMAND", group = "health_test")]
    health_cmd: Option<CommandValue>,
    /// HTTP health check, e.g. /healthz or 8080/healthz; status 2xx or 3xx is healthy; needs no program in the image
    #[arg(long, value_parser = parse::http_check, value_name = "[PORT]/PATH", group = "health_test")]
    health_http: Option<Http>,
    /// TCP health check on this port; needs no program in the image
    #[arg(long, value_name = "PORT", group = "health_test")]
    health_tcp: Option<u16>,
    /// Disable the health check, including the image's
    #[arg(long, group = "health_test", conflicts_with_all = TUNING_FLAGS)]
    no_healthcheck: bool,
    /// Time between health checks [default: the image's value, or 30s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    health_interval: Option<Duration>,
    /// Time limit of a health check [default: the image's value, or 30s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    health_timeout: Option<Duration>,
    /// Consecutive failures that make a container unhealthy [default: the image's value, or 3]
    #[arg(long, value_name = "N")]
    health_retries: Option<u32>,
    /// Time after the start during which failed checks do not count
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    health_start_period: Option<Duration>,
    /// Maximum time between checks until the container is first healthy [default: the image's value, or 5s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    health_start_interval: Option<Duration>,
    /// Command to run in the container after it starts; the task counts as running once it succeeds; '' for none
    #[arg(long, value_parser = parse::command, value_name = "COMMAND")]
    post_start: Option<CommandValue>,
    /// Time limit of --post-start [default: 30s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    post_start_timeout: Option<Duration>,
    /// Command to run in the container before the stop signal; '' for none
    #[arg(long, value_parser = parse::command, value_name = "COMMAND")]
    pre_stop: Option<CommandValue>,
    /// Time limit of --pre-stop [default: 30s]
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    pre_stop_timeout: Option<Duration>,
}

/// A command flag's value. `None` is an empty value, which removes the command.
type CommandValue = Option<v1::Command>;

impl HealthFlags {
    pub fn apply(&self, container: &mut v1::ContainerSpec) {
        if self.has_check_flags() {
            self.apply_check(container.health.get_or_insert_default());
        }
        apply_hook(&mut container.post_start, self.post_start.as_ref(), self.post_start_timeout);
        apply_hook(&mut container.pre_stop, self.pre_stop.as_ref(), self.pre_stop_timeout);
    }

    fn has_check_flags(&self) -> bool {
        let test = self.health_cmd.is_some() || self.health_http.is_some() || self.health_tcp.is_some();
        let times =
            [self.health_interval, self.health_timeout, self.health_start_period, self.health_start_interval];
        test || self.no_healthcheck || self.health_retries.is_some() || times.iter().any(Option::is_some)
    }

    fn apply_check(&self, check: &mut v1::HealthCheck) {
        if self.no_healthcheck {
            *check = v1::HealthCheck { test: Some(Test::Off(Off {})), ..Default::default() };
            return;
        }
        // Any other health flag re-enables a disabled check.
        if matches!(check.test, Some(Test::Off(_))) {
            check.test = None;
        }
        if let Some(line) = &self.health_cmd {
            check.test = line.clone().map(Test::Command);
        }
        let http = self.health_http.clone().map(Test::Http);
        let tcp = self.health_tcp.map(|port| Test::TcpPort(port.into()));
        if let Some(test) = http.or(tcp) {
            check.test = Some(test);
        }
        let set = |field: &mut u64, time: Option<Duration>| {
            if let Some(time) = time {
                *field = to_micros(time);
            }
        };
        set(&mut check.interval_micros, self.health_interval);
        set(&mut check.timeout_micros, self.health_timeout);
        set(&mut check.start_period_micros, self.health_start_period);
        set(&mut check.start_interval_micros, self.health_start_interval);
        check.retries = self.health_retries.unwrap_or(check.retries);
    }
}

fn apply_hook(hook: &mut Option<v1::Hook>, line: Option<&CommandValue>, timeout: Option<Duration>) {
    match line {
        Some(None) => *hook = None,
        Some(Some(command)) => hook.get_or_insert_default().command = Some(command.clone()),
        None => {}
    }
    if let Some(timeout) = timeout {
        hook.get_or_insert_default().timeout_micros = to_micros(timeout);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Command {
        #[command(flatten)]
        flags: HealthFlags,
    }

    fn apply_flags(container: &mut v1::ContainerSpec, arguments: &[&str]) {
        let line = std::iter::once(&"x").chain(arguments);
        Command::try_parse_from(line).expect("they are understood").flags.apply(container);
    }

    #[test]
    fn each_flag_changes_only_its_own_field() {
        let mut container = v1::ContainerSpec::default();
        apply_flags(&mut container, &[]);
        assert_eq!(container, v1::ContainerSpec::default());
        apply_flags(
            &mut container,
            &["--health-cmd", "curl -f localhost || exit 1", "--health-retries", "5"],
        );
        apply_flags(&mut container, &["--health-interval", "10s"]);
        let check = container.health.clone().expect("a check");
        assert_eq!((check.retries, check.interval_micros), (5, 10_000_000));
        let form = |check: &v1::HealthCheck| match &check.test {
            Some(Test::Command(command)) => command.form.clone(),
            _ => None,
        };
        let line = v1::command::Form::Shell("curl -f localhost || exit 1".to_owned());
        assert_eq!(form(&check), Some(line));
        apply_flags(&mut container, &["--no-healthcheck"]);
        assert_eq!(container.health.as_ref().and_then(|check| check.test.clone()), Some(Test::Off(Off {})));
        apply_flags(&mut container, &["--health-timeout", "1s"]);
        assert_eq!(container.health.and_then(|check| check.test), None, "the image's again");
    }

    #[test]
    fn conflicting_health_flags_are_rejected() {
        for both in [["--health-tcp=80", "--health-http=/"], ["--no-healthcheck", "--health-interval=1s"]] {
            assert!(Command::try_parse_from(std::iter::once("x").chain(both)).is_err(), "{both:?}");
        }
    }

    #[test]
    fn an_empty_command_removes_a_hook() {
        let mut container = v1::ContainerSpec::default();
        apply_flags(&mut container, &["--pre-stop", r#"["/app","drain"]"#, "--pre-stop-timeout", "5s"]);
        let hook = container.pre_stop.clone().expect("a hook");
        let arguments = ["/app", "drain"].map(str::to_owned).to_vec();
        let form = v1::command::Form::Exec(v1::command::Arguments { arguments });
        assert_eq!((hook.command.and_then(|it| it.form), hook.timeout_micros), (Some(form), 5_000_000));
        apply_flags(&mut container, &["--pre-stop", ""]);
        assert_eq!(container.pre_stop, None);
    }
}
