//! The flag `--project-files`.

use std::ffi::OsStr;

use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, Command, ValueEnum};

/// How services get the files of the project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ProjectFiles {
    /// Mount the real paths if swarmctl runs on a node, and upload them otherwise
    #[default]
    Auto,
    /// Fail unless swarmctl runs on a node; also switch uploaded files and paths of an earlier project directory
    Direct,
    /// Upload new paths even on a node, e.g. from a temporary checkout
    Upload,
}

impl ProjectFiles {
    pub const ENV_VAR: &str = "SWARMCTL_PROJECT_FILES";

    /// Reads the mode from the environment, for commands without `--project-files`.
    pub fn from_environment() -> Result<Option<Self>, String> {
        let Ok(value) = std::env::var(Self::ENV_VAR) else { return Ok(None) };
        ValueEnum::from_str(&value, false)
            .map(Some)
            .map_err(|_| format!("invalid {}={value:?}: use auto, direct or upload", Self::ENV_VAR))
    }
}

/// `None` for the default. In a CI job, it differs from an explicit `auto`.
pub type StatedMode = Option<ProjectFiles>;

#[derive(Clone)]
pub struct ModeParser;

impl TypedValueParser for ModeParser {
    type Value = StatedMode;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<StatedMode, clap::Error> {
        EnumValueParser::new().parse_ref(command, arg, value).map(Some)
    }

    fn parse_ref_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
        source: ValueSource,
    ) -> Result<StatedMode, clap::Error> {
        if source == ValueSource::DefaultValue { Ok(None) } else { self.parse_ref(command, arg, value) }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(ProjectFiles::value_variants().iter().filter_map(ValueEnum::to_possible_value)))
    }
}
