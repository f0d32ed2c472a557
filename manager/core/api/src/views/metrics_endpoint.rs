//! The service labels that make tasks discoverable for Prometheus.

use swarm_model::ServiceSpec;

const PORT_LABEL: &str = "swarm.metrics.port";
const PATH_LABEL: &str = "swarm.metrics.path";
const MAX_PATH_BYTES: usize = 256;

pub(crate) struct MetricsEndpoint<'a> {
    pub port: u16,
    pub path: Option<&'a str>,
}

impl<'a> MetricsEndpoint<'a> {
    /// Parses the service's metrics labels. Returns `None` without a port label, and an error for an invalid value.
    pub fn from_spec(spec: &'a ServiceSpec) -> Result<Option<Self>, String> {
        let Some(port) = spec.labels.get(PORT_LABEL) else { return Ok(None) };
        let Ok(port @ 1..) = port.parse::<u16>() else {
            return Err(format!("label {PORT_LABEL} must be a port from 1 to 65535"));
        };
        let path = spec.labels.get(PATH_LABEL).map(String::as_str);
        if path.is_some_and(|path| !path.starts_with('/') || path.len() > MAX_PATH_BYTES) {
            return Err(format!(
                "label {PATH_LABEL} must start with / and have at most {MAX_PATH_BYTES} bytes"
            ));
        }
        Ok(Some(Self { port, path }))
    }
}
