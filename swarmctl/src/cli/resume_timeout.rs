//! Chooses how long a command waits for a lost link to return.

use std::io::IsTerminal;
use std::time::Duration;

use super::{Command, ComposeCommand, ImageCommand, ServiceCommand, StackCommand, VolumeCommand};

const FOR_OUTPUT: Duration = Duration::from_secs(90);
/// A transfer may hold a volume, which must be free again within a minute.
const FOR_TRANSFERS: Duration = Duration::from_secs(50);

impl Command {
    /// `None` for a command that is quick to repeat, or that must show at once that the cluster is out of reach.
    pub fn resume_timeout(&self) -> Option<Duration> {
        match self {
            Self::Exec(args) if args.tty => None,
            Self::Exec(_) | Self::Run(_) => Some(FOR_OUTPUT),
            Self::Service(it) => matches!(**it, ServiceCommand::Logs(_)).then_some(FOR_OUTPUT),
            Self::Stack(it) if matches!(**it, StackCommand::Logs { .. }) => Some(FOR_OUTPUT),
            Self::Stack(it) => matches!(**it, StackCommand::Deploy { .. }).then_some(FOR_TRANSFERS),
            Self::Compose(it) => match &it.command {
                ComposeCommand::Exec { exec, .. }
                    if !exec.no_tty && std::io::stdin().is_terminal() && std::io::stdout().is_terminal() =>
                {
                    None
                }
                ComposeCommand::Exec { .. } | ComposeCommand::Run(_) | ComposeCommand::Logs(_) => {
                    Some(FOR_OUTPUT)
                }
                ComposeCommand::Build(_) | ComposeCommand::Cp(_) | ComposeCommand::Export(_) => {
                    Some(FOR_TRANSFERS)
                }
                _ => None,
            },
            Self::Up(_)
            | Self::Adopt(_)
            | Self::Cp(_)
            | Self::Image(ImageCommand::Build(_) | ImageCommand::Load { .. } | ImageCommand::Save { .. })
            | Self::Volume(VolumeCommand::Import { .. } | VolumeCommand::Export { .. }) => {
                Some(FOR_TRANSFERS)
            }
            _ => None,
        }
    }
}
