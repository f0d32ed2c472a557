//! Collects the warnings about options that a client sent and that have no effect.

#[derive(Debug, Default)]
pub struct Warnings(Vec<String>);

impl Warnings {
    /// Adds a warning for each of the options that is in use.
    pub fn ignored_if_set(&mut self, options: &[(&str, bool)]) {
        for (option, _) in options.iter().filter(|(_, is_used)| *is_used) {
            self.push(format!("{option} is not supported by this cluster and has no effect"));
        }
    }

    /// Adds a warning, unless it is already present.
    pub fn push(&mut self, warning: impl Into<String>) {
        let warning = warning.into();
        if !self.0.contains(&warning) {
            self.0.push(warning);
        }
    }

    pub fn into_vec(self) -> Vec<String> {
        self.0
    }
}
