//! The `--ready-timeout`, `--autoscale`, `--canary`, `--sleep-after` and `--replace-outliers` flags.
//! Keys that a flag omits keep their current values.

use swarm_compose::{Error, load_policy_syntax as syntax};
use swarm_model::{Autoscale, CanaryPolicy};
use swarm_proto::v1;

pub fn set_ready_timeout(spec: &mut v1::ServiceSpec, text: &str) -> Result<(), String> {
    let timeout = syntax::duration(text).map_err(|error| format_error("the timeout", &error))?;
    spec.readiness.get_or_insert_default().timeout = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
    Ok(())
}

/// Applies an `--autoscale` value. `max` may be omitted if the service has one; [`check`] verifies that.
pub fn set_autoscale(spec: &mut v1::ServiceSpec, text: &str) -> Result<(), String> {
    if text == "off" {
        spec.autoscale = None;
        return Ok(());
    }
    let mut policy = spec.autoscale.map_or(syntax::DEFAULT_AUTOSCALE, Autoscale::from);
    for (key, value) in parse_options(text, "min=2,max=10,cpu=0.5 or off")? {
        set_autoscale_key(&mut policy, key, value).map_err(|error| format_error(key, &error))?;
    }
    spec.autoscale = Some(v1::Autoscale::from(&policy));
    Ok(())
}

pub fn set_canary(spec: &mut v1::ServiceSpec, text: &str) -> Result<(), String> {
    if text == "off" {
        spec.canary = None;
        return Ok(());
    }
    let mut policy = spec.canary.clone().map_or_else(syntax::new_canary, CanaryPolicy::from);
    if text != "on" {
        for (key, value) in parse_options(text, "steps=5:25:50,interval=1m, on or off")? {
            set_canary_key(&mut policy, key, value).map_err(|error| format_error(key, &error))?;
        }
    }
    spec.canary = Some(v1::CanaryPolicy::from(&policy));
    Ok(())
}

pub fn set_sleep_after(spec: &mut v1::ServiceSpec, text: &str) -> Result<(), String> {
    if text == "off" {
        spec.sleep = None;
        return Ok(());
    }
    let after = syntax::idle_period(text).map_err(|error| format_error("the idle period", &error))?;
    let whole_stack = spec.sleep.is_some_and(|policy| policy.whole_stack);
    spec.sleep = Some(v1::SleepPolicy::from(&swarm_model::SleepPolicy { after, whole_stack }));
    Ok(())
}

/// Fails if neither the flags nor the stored spec set a required key.
pub fn check(spec: &v1::ServiceSpec) -> Result<(), String> {
    if spec.autoscale.is_some_and(|policy| policy.max == 0) {
        return Err(
            "--autoscale requires max, the highest replica count, e.g. --autoscale max=10,cpu=0.5".to_owned()
        );
    }
    Ok(())
}

fn parse_options<'t>(text: &'t str, example: &str) -> Result<Vec<(&'t str, &'t str)>, String> {
    let invalid = |option: &str| format!("invalid option {option:?}: expected KEY=VALUE; use e.g. {example}");
    text.split(',').map(|option| option.split_once('=').ok_or_else(|| invalid(option))).collect()
}

fn set_autoscale_key(policy: &mut Autoscale, key: &str, value: &str) -> Result<(), Error> {
    match key {
        "min" => policy.min = syntax::parse_min(value)?,
        "max" => policy.max = syntax::parse_max(value)?,
        "cpu" => policy.cpu_nanos = syntax::cpu_nanos(value)?,
        "concurrency" => policy.concurrency = syntax::concurrency(value)?,
        "scale-down-after" => policy.scale_down_after = syntax::duration(value)?,
        "idle" => return Err(syntax::scale_to_zero_error()),
        _ => return Err(unknown_key("min, max, cpu, concurrency, scale-down-after")),
    }
    Ok(())
}

fn set_canary_key(policy: &mut CanaryPolicy, key: &str, value: &str) -> Result<(), Error> {
    match key {
        "steps" => {
            policy.steps.clear();
            value.split(':').try_for_each(|step| syntax::add_step(&mut policy.steps, step))?;
        }
        "interval" => policy.interval = syntax::duration(value)?,
        "promote" => policy.is_manual = syntax::is_manual_promotion(value)?,
        _ => return Err(unknown_key("steps, interval, promote")),
    }
    Ok(())
}

fn unknown_key(valid_keys: &str) -> Error {
    Error::new("is an unknown key").advice(format!("valid keys: {valid_keys}"))
}

fn format_error(key: &str, error: &Error) -> String {
    match &error.advice {
        Some(advice) => format!("{key} {error}; {advice}"),
        None => format!("{key} {error}"),
    }
}

pub fn set_replace_outliers(spec: &mut v1::ServiceSpec, text: &str) -> Result<(), String> {
    let delay = syntax::parse_replacement_delay(text).map_err(|error| format_error("the delay", &error))?;
    spec.replace_outliers = delay.map(|it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the policy after applying one `--autoscale` flag per value.
    fn autoscale(values: &[&str]) -> Result<String, String> {
        let mut spec = v1::ServiceSpec::default();
        values.iter().try_for_each(|text| set_autoscale(&mut spec, text))?;
        check(&spec)?;
        Ok(spec.autoscale.map(|it| Autoscale::from(it).to_string()).unwrap_or_default())
    }

    fn canary(values: &[&str]) -> Result<String, String> {
        let mut spec = v1::ServiceSpec::default();
        values.iter().try_for_each(|text| set_canary(&mut spec, text))?;
        Ok(spec.canary.map(|it| CanaryPolicy::from(it).to_string()).unwrap_or_default())
    }

    #[test]
    fn autoscale_keeps_omitted_keys() {
        assert_eq!(autoscale(&["max=3,cpu=0.5"]).unwrap(), "min=1,max=3,cpu=0.5,scale-down-after=300s");
        let all = "min=2,max=10,cpu=0.5,concurrency=50,scale-down-after=1m";
        assert_eq!(autoscale(&[all, "cpu=0"]).unwrap(), "min=2,max=10,concurrency=50,scale-down-after=60s");
        assert_eq!(autoscale(&[all, "off"]).unwrap(), "");
    }

    #[test]
    fn canary_keeps_omitted_keys() {
        assert_eq!(canary(&["on"]).unwrap(), "steps=5:25:50,interval=60s,promote=auto");
        assert_eq!(
            canary(&["steps=10:60,interval=5s", "promote=manual", "on"]).unwrap(),
            "steps=10:60,interval=5s,promote=manual"
        );
        assert_eq!(canary(&["on", "off"]).unwrap(), "");
    }

    #[test]
    fn errors_name_the_key() {
        for (result, expected) in [
            (autoscale(&["cpu=1"]), "--autoscale requires max"),
            (autoscale(&["on"]), "invalid option \"on\""),
            (autoscale(&["min=0"]), "min is invalid: the autoscaler keeps at least one replica"),
            (autoscale(&["max=0"]), "max has the invalid value \"0\""),
            (autoscale(&["cpu=1e-12"]), "cpu has the invalid value"),
            (autoscale(&["cpu=NaN"]), "cpu has the invalid value"),
            (autoscale(&["scale-down-after=0"]), "scale-down-after has the invalid value"),
            (autoscale(&["memory=1"]), "memory is an unknown key; valid keys: min,"),
            (canary(&["steps="]), "steps has the invalid value \"\""),
            (canary(&["steps=50:5"]), "steps has the invalid value \"5\""),
            (canary(&["steps=100"]), "steps has the invalid value \"100\""),
            (canary(&["interval=0s"]), "interval has the invalid value"),
            (canary(&["promote=yes"]), "promote has the invalid value \"yes\"; use auto or manual"),
        ] {
            let error = result.unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
