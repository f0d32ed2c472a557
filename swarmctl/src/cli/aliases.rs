//! Maps Docker's spellings of a command to the command that implements it.

use super::{
    Command, ComposeArgs, ComposeCommand, ComposeGlobalArgs, ComposeLogsArgs, ContainerCommand, ImageCommand,
    LogsArgs, ProjectArgs, RegistryCommand, ServiceCommand, StackCommand, UpArgs,
};
use crate::cli::compose_mode::ComposeMode;

impl Command {
    /// Returns the command that `self` is an alias of, or `self`.
    pub fn canonical(self) -> Self {
        match self {
            Self::Ps(ps) | Self::Container(ContainerCommand::Ls(ps)) if ps.preview.is_some() => {
                in_preview(ps.preview.clone(), ComposeCommand::Ps(ps.into()))
            }
            Self::Ps(args) => Self::Container(ContainerCommand::Ls(args)),
            Self::Logs(args) => Self::Service(Box::new(ServiceCommand::Logs(args))).canonical(),
            Self::Service(command) => match *command {
                ServiceCommand::Logs(LogsArgs { target, preview: preview @ Some(_), lines }) => {
                    let services = Some(target).into_iter().filter(|name| !name.is_empty()).collect();
                    in_preview(
                        preview,
                        ComposeCommand::Logs(ComposeLogsArgs { services, lines, ..Default::default() }),
                    )
                }
                other => Self::Service(Box::new(other)),
            },
            Self::Images { name, list } => Self::Image(ImageCommand::Ls { name, list }),
            Self::Build(args) => Self::Image(ImageCommand::Build(args)),
            Self::Pull { image, quiet } => Self::Image(ImageCommand::Pull { image, quiet }),
            Self::Login(args) => Self::Registry(RegistryCommand::Login(args)),
            Self::Logout { registry } => Self::Registry(RegistryCommand::Logout { registry }),
            Self::Stop(args) if args.target.services.is_empty() => {
                to_compose_command(ComposeCommand::Stop(args))
            }
            Self::Start(args) if args.services.is_empty() => {
                to_compose_command(ComposeCommand::Start { target: args, refuse_mixed_data: false })
            }
            Self::Kill(args) if args.target.services.is_empty() => {
                to_compose_command(ComposeCommand::Kill { kill: args, remove_orphans: false })
            }
            Self::Compose(args) => resolve_compose_alias(*args),
            other => other,
        }
    }

    /// Sets the mode of a canonical Compose command. Returns the mode that applies, which is native for other commands.
    pub fn set_compose_mode(&mut self, mode: ComposeMode) -> ComposeMode {
        let project = match self {
            Self::Up(args) => &mut args.deploy.stack_args.project,
            Self::Adopt(args) => &mut args.project,
            Self::Down(args) => &mut args.project,
            Self::Compose(args) => &mut args.project,
            _ => return ComposeMode::default(),
        };
        project.mode = mode;
        mode
    }
}

fn to_compose_command(command: ComposeCommand) -> Command {
    in_preview(None, command)
}

fn in_preview(preview: Option<String>, command: ComposeCommand) -> Command {
    let project = ProjectArgs { preview, ..ProjectArgs::default() };
    Command::Compose(Box::new(ComposeArgs { project, global: ComposeGlobalArgs::default(), command }))
}

fn resolve_compose_alias(ComposeArgs { project, global, command }: ComposeArgs) -> Command {
    let is_quiet = global.progress.as_deref() == Some("quiet");
    let up = |mut args: UpArgs, project| {
        args.deploy.stack_args.project.inherit(project);
        args.deploy.wait.quiet |= is_quiet;
        args.dry_run |= global.dry_run;
        Command::Up(Box::new(args))
    };
    match command {
        ComposeCommand::Up(args) => up(*args, project),
        ComposeCommand::Create(args) => up((*args).into(), project),
        ComposeCommand::Scale(args) => up(args.into(), project),
        ComposeCommand::Down(mut args) if !global.dry_run => {
            args.project.inherit(project);
            args.wait.quiet |= is_quiet;
            Command::Down(args)
        }
        ComposeCommand::Config(mut args) => {
            args.project.inherit(project);
            Command::Stack(Box::new(StackCommand::Config(args)))
        }
        command => Command::Compose(Box::new(ComposeArgs { project, global, command })),
    }
}

#[cfg(test)]
mod tests {
    use crate::cli::Cli;

    #[test]
    fn up_does_not_treat_the_short_renew_anon_volumes_flag_as_version() {
        for line in ["swarmctl up -d -V", "swarmctl compose up -d -V"] {
            let command = Cli::read(line.split(' ').map(Into::into)).unwrap().command.canonical();
            assert!(matches!(command, super::Command::Up(args) if args.renew_anon_volumes), "{line}");
            let error = Cli::read(line.replace("-V", "--version").split(' ').map(Into::into)).unwrap_err();
            assert!(
                error.to_string().contains(env!("CARGO_PKG_VERSION")) && !error.use_stderr(),
                "{line}: {error}"
            );
        }
    }

    #[test]
    fn incomplete_preview_flags_are_rejected() {
        for line in ["swarmctl up --preview=", "swarmctl up --preview a --ttl 0", "swarmctl logs"] {
            assert!(Cli::read(line.split(' ').map(Into::into)).is_err(), "{line}");
        }
    }

    #[test]
    fn aliases_parse_to_their_commands() {
        let parsed = |line: &str| {
            let words = format!("swarmctl {line}");
            format!("{:?}", Cli::read(words.split(' ').map(Into::into)).unwrap().command.canonical())
        };
        for (alias, command) in [
            ("ps -aq", "container ls --all --quiet"),
            ("logs -f -n 5 web", "service logs -f -n 5 web"),
            ("images -q web", "image ls -q web"),
            ("build -t web .", "image build -t web ."),
            ("pull -q web", "image pull -q web"),
            ("login -u ann --password-stdin", "registry login -u ann --password-stdin"),
            ("stop", "compose stop"),
            ("kill -s HUP", "compose kill -s HUP"),
            ("logout", "registry logout"),
            ("ps --preview a", "compose --preview a ps"),
            ("logs --preview a", "compose logs --preview a"),
            ("service logs --preview a web", "compose --preview a logs web"),
            ("compose --preview a down", "down --preview a"),
            ("compose exec --preview a web sh", "compose --preview a exec web sh"),
            ("compose -f a -p shop up -d -f b web", "up -f a -f b -p shop -d web"),
            ("compose create --no-recreate web", "up --no-start --remove-orphans=false --no-recreate web"),
            ("compose --dry-run --progress quiet up", "up --dry-run --quiet"),
            ("compose -p shop down -v", "down -p shop -v"),
            ("compose --profile jobs config --services", "stack config --profile jobs --services"),
        ] {
            assert_eq!(parsed(alias), parsed(command));
        }
    }
}
