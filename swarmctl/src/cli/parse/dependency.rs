//! Parses the flags that control when tasks start: `--depends-on db=healthy,restart` and `--schedule-overlap queue`.

use swarm_proto::v1;
use v1::dependency::Condition;

pub fn dependency(text: &str) -> Result<v1::Dependency, String> {
    let (service, options) = text.split_once('=').unwrap_or((text, "started"));
    let mut dependency = v1::Dependency { service: service.to_owned(), required: true, ..Default::default() };
    for option in options.split(',') {
        match option {
            "started" => dependency.condition = Condition::Started as i32,
            "launched" => dependency.condition = Condition::Launched as i32,
            "healthy" => dependency.condition = Condition::Healthy as i32,
            "completed" => dependency.condition = Condition::Completed as i32,
            "restart" => dependency.restart = true,
            "optional" => dependency.required = false,
            other => {
                return Err(format!(
                    "invalid dependency option {other:?}: must be started, healthy, completed, \
                     launched, restart or optional"
                ));
            }
        }
    }
    Ok(dependency)
}

pub fn schedule_overlap(text: &str) -> Result<v1::schedule::Overlap, String> {
    match text {
        "skip" => Ok(v1::schedule::Overlap::Skip),
        "queue" => Ok(v1::schedule::Overlap::Queue),
        _ => Err("must be skip or queue".to_owned()),
    }
}

pub fn format_dependency(it: &v1::Dependency) -> String {
    let condition = match it.condition() {
        Condition::Started => "started",
        Condition::Launched => "launched",
        Condition::Healthy => "healthy",
        Condition::Completed => "completed",
    };
    let restart = if it.restart { ",restart" } else { "" };
    let optional = if it.required { "" } else { ",optional" };
    format!("{}={condition}{restart}{optional}", it.service)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_are_parsed_and_formatted() {
        for (typed, expect) in [
            ("db", "db=started"),
            ("db=healthy", "db=healthy"),
            ("db=launched", "db=launched"),
            ("db=restart,completed", "db=completed,restart"),
            ("db=optional", "db=started,optional"),
        ] {
            assert_eq!(dependency(typed).map(|it| format_dependency(&it)), Ok(expect.to_owned()));
        }
        assert!(dependency("db=ready").is_err());
    }
}
