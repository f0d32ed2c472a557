//! `--log-driver` and `--log-opt`. The managers validate the values.

use swarm_proto::v1;

/// Sets the log driver. Changing the driver clears its options.
pub fn set_log_driver(container: &mut v1::ContainerSpec, name: &str) {
    if container.log_driver.as_ref().is_none_or(|driver| driver.name != name) {
        container.log_driver = (!name.is_empty()).then(|| new_driver(name));
    }
}

/// Sets an option, or removes it if the value is empty. Without a driver, Docker's default `json-file` is used.
pub fn set_log_option(container: &mut v1::ContainerSpec, text: &str) -> Result<(), String> {
    let (key, value) = super::key_value(text)?;
    if !value.is_empty() {
        container.log_driver.get_or_insert_with(|| new_driver("json-file")).options.insert(key, value);
    } else if let Some(driver) = &mut container.log_driver {
        driver.options.remove(&key);
    }
    Ok(())
}

fn new_driver(name: &str) -> v1::LogDriver {
    v1::LogDriver { name: name.to_owned(), ..v1::LogDriver::default() }
}
