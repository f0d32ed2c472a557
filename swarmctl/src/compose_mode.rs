//! Which behaviour the Compose commands have. See ADR 49.

/// The value `docker` selects [`ComposeMode::Exact`].
pub const MODE_ENV_VAR: &str = "SWARMCTL_COMPOSE";
/// The release of Docker Compose that exact mode follows.
pub const COMPOSE_VERSION: &str = "2.40.1";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ComposeMode {
    #[default]
    Native,
    /// Docker Compose's defaults, output and exit codes.
    Exact,
}

impl ComposeMode {
    pub fn is_exact(self) -> bool {
        self == Self::Exact
    }
}
