//! Which behaviour the Compose commands have. See ADR 49.

/// The value `docker` selects [`ComposeMode::EXACT`].
pub const MODE_ENV_VAR: &str = "SWARMCTL_COMPOSE";
/// The release of Docker Compose that exact mode follows.
pub const COMPOSE_VERSION: &str = "2.40.1";

/// Every difference between exact mode and native mode, which is the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ComposeMode {
    /// Output shows containers in Compose's words instead of tasks, and commands that change them leave stdout empty.
    pub prints_containers: bool,
    pub has_compose_exit_codes: bool,
    /// Commands select the services of the files' active profiles, instead of the deployed ones.
    pub selects_from_files: bool,
    /// Services that have left the files stay unless a command has `--remove-orphans`.
    pub keeps_orphans: bool,
    /// Commands start and await containers, whose exits are no failure, instead of rolling out services.
    pub starts_containers: bool,
    /// `up` runs in the foreground, and `--detach` only hides the logs.
    pub attaches: bool,
    /// The container of `run` belongs to the project, and stays without `--rm`.
    pub keeps_one_offs: bool,
    /// `up` does not build an image that exists.
    pub keeps_built_images: bool,
    /// On a node, a new project's data prefers that node.
    pub keeps_data_here: bool,
}

impl ComposeMode {
    pub const EXACT: Self = Self {
        prints_containers: true,
        has_compose_exit_codes: true,
        selects_from_files: true,
        keeps_orphans: true,
        starts_containers: true,
        attaches: true,
        keeps_one_offs: true,
        keeps_built_images: true,
        keeps_data_here: true,
    };
}
