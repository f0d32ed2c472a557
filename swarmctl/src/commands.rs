//! Implements the commands, with one module per object type and one function per command.

mod adopt;
mod alerts;
mod autolock;
mod ca;
mod capacity;
mod cluster;
mod cluster_backups;
mod compose;
mod context;
mod cp;
mod disk_usage;
mod docker;
mod doctor;
mod encryption;
mod events;
mod exec;
mod file;
mod image;
mod inspect;
mod logs;
mod network;
mod node;
mod node_conditions;
mod node_drain;
mod node_usage;
mod operator;
mod overview;
mod port_forward;
mod provision;
mod proxy_settings;
mod prune;
mod recovery;
mod registry;
mod relocate;
mod restore;
mod route;
mod run;
mod service;
mod short_names;
mod stack;
mod stack_restore;
mod task;
mod time_flag;
mod token;
mod top;
mod ui;
mod version;
pub mod volume;

use std::io::Write;
use std::process::ExitCode;

use clap::CommandFactory;
use swarm_proto::v1;

use crate::cli::{
    Cli, ClusterCommand, Command, ComposeCommand, ContainerCommand, ImageCommand, KillArgs, ListArgs,
    NodeCommand, ProjectArgs, RestartArgs, RouteGroup, StackCommand, StopArgs, SystemCommand, TopArgs,
};
use crate::connection::certificate_renewal::Renewal;
use crate::connection::client::Client;
use crate::connection::context::{LOCAL_SOCKET, RemoteContext, SelectedCluster, Target, resolve_target};
use crate::connection::ssh::tunnel;
use crate::deploy::refresh;
use crate::display::output::{Format, Row, print};
use crate::failure::{Failure, Result};
use crate::image_build::dry_run;
use crate::services::stop_timeout;

/// Runs a canonical command. An error holds the message for the operator and the exit code.
pub async fn run(cli: Cli) -> Result<ExitCode> {
    if let Command::Compose(args) = &cli.command
        && let ComposeCommand::Version(version) = &args.command
    {
        compose::print_version(version);
        return Ok(ExitCode::SUCCESS);
    }
    if let Command::Completion { shell } = cli.command {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Cli::command(), "swarmctl", &mut script);
        std::io::stdout().write_all(&script)?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Command::Context(command) = cli.command {
        return context::run(cli.context.as_deref(), command).await.map(|()| ExitCode::SUCCESS);
    }
    if let Command::Stack(command) = &cli.command
        && let StackCommand::Config(args) = &**command
    {
        return stack::config::config(args).map(|()| ExitCode::SUCCESS);
    }
    if let Command::Route(RouteGroup::FromTraefik(args)) = &cli.command {
        return stack::config::print_routes(args).map(|()| ExitCode::SUCCESS);
    }
    if let Command::Image(ImageCommand::Build(args)) = &cli.command
        && args.dry_run
    {
        return dry_run::run((**args).clone()).map(|()| ExitCode::SUCCESS);
    }
    let target = resolve_target(cli.host.clone(), cli.context.as_deref());
    if let Command::Version(args) = &cli.command {
        return version::show(target, &args.format).await.map(|()| ExitCode::SUCCESS);
    }
    if let Command::Cluster(ClusterCommand::Create(args)) = cli.command {
        return provision::create(args).await.map(|()| ExitCode::SUCCESS);
    }
    if let Command::Cluster(ClusterCommand::Rebuild(args)) = cli.command {
        return provision::rebuild(&args).await.map(|()| ExitCode::SUCCESS);
    }
    if let Command::Cluster(ClusterCommand::Upgrade(args)) = cli.command {
        return provision::upgrade(target, args).await.map(|()| ExitCode::SUCCESS);
    }
    if let Command::Cluster(ClusterCommand::Maintain(args)) = cli.command {
        return provision::maintain(target, args).await.map(|()| ExitCode::SUCCESS);
    }
    if let Command::System(SystemCommand::DialStdio { manager_of }) = &cli.command {
        // Always use the local socket: root's current context must not redirect the connection.
        let daemon = Client::connect(&Target::Socket(LOCAL_SOCKET.into())).await?.channel();
        return tunnel::relay(daemon, LOCAL_SOCKET.as_ref(), manager_of.as_deref())
            .await
            .map(|()| ExitCode::SUCCESS);
    }
    run_connected(cli, target?).await
}

async fn run_connected(mut cli: Cli, target: Target) -> Result<ExitCode> {
    if let Command::Service(command) = &mut cli.command
        && let Some(until @ None) = command.wait_until_mut()
        && cli.host.is_none()
    {
        *until = crate::connection::context::wait_until(cli.context.as_deref())?;
    }
    let client = Client::connect_with(&target, cli.command.resume_timeout()).await?;
    let client = if works_on_older_clusters(&cli.command) { client } else { client.gated() };
    let remote = match &target {
        Target::Managers(remote) => Some(remote),
        Target::Socket(_) | Target::Token(_) | Target::SshNode(_) | Target::SshManagers { .. } => None,
    };
    let renewal = Renewal::start(&client, remote);
    let place = SelectedCluster::new(cli.host.as_deref(), cli.context.as_deref(), client.role());
    let events = compose::progress_json::Recorder::start(&client, &cli.command).await;
    let outcome = dispatch(&client, cli.command, &place).await;
    if let Some(events) = events {
        events.finish(&client).await;
    }
    if !renewal.finish().await
        && let Some(RemoteContext { managers, .. }) = remote
    {
        client.save_manager_order(managers);
    }
    outcome
}

/// Whether the command may be needed before an upgrade: it only reads, or acts on the local daemon.
fn works_on_older_clusters(command: &Command) -> bool {
    use ClusterCommand::{
        Backup, Doctor, Info, Init, Join, Leave, Reconnect, Recover, Renew, Restore, Unlock, UnlockKey,
    };
    match command {
        // Older managers could ignore these options.
        Command::Cluster(Backup(args)) => args.file.is_some() && args.key_file.is_none() && !args.images,
        Command::Status(_)
        | Command::Explain(_)
        | Command::Top(TopArgs { task: None, .. })
        | Command::Node(NodeCommand::Ls(_))
        | Command::Cluster(Doctor(_) | Info(_) | UnlockKey { rotate: false, .. })
        | Command::Cluster(Init(_) | Renew | Restore(_) | Unlock)
        | Command::Cluster(Join { .. } | Leave { .. } | Reconnect { .. } | Recover { .. }) => true,
        _ => false,
    }
}

async fn dispatch(client: &Client, mut command: Command, place: &SelectedCluster) -> Result<ExitCode> {
    short_names::qualify_names(client, &mut command).await?;
    short_names::expand(client, &mut command).await;
    match command {
        Command::Cluster(command) => cluster::run(client, command).await?,
        Command::Token(command) => token::run(client, command).await?,
        Command::Status(args) => return overview::status(client, &args).await,
        Command::Explain(args) => overview::explain(client, &args).await?,
        Command::Capacity(args) => capacity::run(client, args).await?,
        Command::Node(command) => node::run(client, command).await?,
        Command::Up(args) => return compose::up::run(client, *args).await,
        Command::Adopt(args) => adopt::run(client, *args).await?,
        Command::Down(args) => compose::down::run(client, args).await?,
        Command::Stack(command) => return stack::run(client, *command).await,
        Command::Service(command) => service::run(client, *command).await?,
        Command::Task(command) => task::run(client, command).await?,
        Command::Image(command) => image::run(client, command).await?,
        Command::Registry(command) => registry::run(client, command).await?,
        Command::Secret(command) => file::run(client, v1::FileKind::Secret, command).await?,
        Command::Config(command) => file::run(client, v1::FileKind::Config, command).await?,
        Command::Network(command) => network::run(client, command).await?,
        Command::Route(RouteGroup::Cluster(command)) => route::run(client, command).await?,
        Command::Route(RouteGroup::FromTraefik(args)) => stack::config::print_routes(&args)?,
        Command::Volume(command) => volume::run(client, command).await?,
        Command::Events(args) => events::run(client, args).await?,
        Command::Exec(args) => return exec::exec(client, args).await,
        Command::Attach(args) => return exec::attach(client, args).await,
        Command::PortForward(args) => port_forward::run(client, args).await?,
        Command::Cp(args) => return cp::run(client, args).await,
        Command::Stats(args) => exec::stats::stats(client, args).await?,
        Command::Top(TopArgs { task: Some(task), format, .. }) => {
            exec::stats::top(client, task, &format).await?
        }
        Command::Top(TopArgs { task: None, once, .. }) => return top::run(client, place, once).await,
        Command::Ui(args) => ui::run(client, place, &args).await?,
        Command::Docker(args) => return docker::run(client, place, args).await,
        Command::Run(args) => return run::run(client, *args).await,
        Command::Compose(args) => return compose::run(client, *args).await,
        Command::Container(ContainerCommand::Ls(args)) => {
            task::ps(client, client.list_tasks().await?, &args).await?
        }
        Command::Inspect(args) => inspect::run(client, args).await?,
        Command::Restart(RestartArgs { services, stop, wait }) => {
            stop_timeout::set(client, &services, stop).await?;
            refresh::restart(client, &ProjectArgs::default(), &services, &wait).await?;
        }
        Command::Stop(StopArgs { stop, target }) => {
            stop_timeout::stop(client, &target.services, stop, &target.wait).await?
        }
        Command::Start(args) => refresh::start(client, &args.services, &args.wait).await?,
        Command::Kill(KillArgs { signal, target }) => {
            refresh::kill(client, &ProjectArgs::default(), &target.services, &signal, &target.wait).await?;
        }
        Command::System(SystemCommand::Df(args)) => disk_usage::run(client, &args).await?,
        Command::System(SystemCommand::Prune(args)) => prune::system(client, &args).await?,
        Command::Builder(command) => prune::builder(client, command).await?,
        Command::Ps(_)
        | Command::Logs(_)
        | Command::Images { .. }
        | Command::Build(_)
        | Command::Pull { .. }
        | Command::Login(_)
        | Command::Logout { .. } => unreachable!("Command::canonical replaces aliases"),
        Command::Version(_)
        | Command::Completion { .. }
        | Command::Context(_)
        | Command::System(SystemCommand::DialStdio { .. }) => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `act` for each name and continues after failures. Returns the last failure and prints the earlier ones.
async fn for_each_name(names: &[String], mut act: impl AsyncFnMut(&str) -> Result<()>) -> Result<()> {
    let mut failed: Option<Failure> = None;
    for name in names {
        if let Err(failure) = act(name).await
            && let Some(earlier) = failed.replace(failure)
        {
            eprintln!("{earlier}");
        }
    }
    failed.map_or(Ok(()), Err)
}

/// Prints objects as inspect commands do: as a JSON array, or with a template for each object.
fn print_objects(objects: Vec<serde_json::Value>, format: Option<&Format>) -> Result<()> {
    match format {
        None | Some(Format::Table | Format::Json) => {
            let text = serde_json::to_string_pretty(&objects).map_err(std::io::Error::from)?;
            writeln!(std::io::stdout(), "{text}")?;
            Ok(())
        }
        Some(format @ Format::Template { .. }) => {
            let rows: Vec<Row> = objects.into_iter().map(Row::from_object).collect();
            print(&rows, format, &[])
        }
    }
}

/// Prints the rows of an `ls` command or, with `--quiet`, only their `id_field`.
fn print_list(rows: &[Row], args: &ListArgs, id_field: &str, headers: &[&str]) -> Result<()> {
    if args.quiet {
        rows.iter().filter_map(|row| row.field_text(id_field)).for_each(|id| println!("{id}"));
        return Ok(());
    }
    print(rows, &args.format.format, headers)
}
