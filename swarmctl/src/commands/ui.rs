//! `ui`: serves the web dashboard on a loopback port and opens it in a browser.

use std::process::Stdio;

use clap::Parser;
use swarm_ui::{DashboardConfig, DashboardServer};

use crate::cli::{Cli, Command, ComposeCommand, ImageCommand, ServiceCommand, StackCommand, UiArgs};
use crate::connection::client::Client;
use crate::connection::context::SelectedCluster;
use crate::display::interrupt::wait_for_ctrl_c;
use crate::failure::{Failure, Result};

/// Serves the dashboard until Ctrl-C.
pub async fn run(client: &Client, cluster: &SelectedCluster, args: &UiArgs) -> Result<()> {
    let page = DashboardServer::listen(args.port.unwrap_or(0)).await.map_err(|error| {
        let port = args.port.map_or_else(String::new, |port| format!(" {port}"));
        Failure::failed(format!("cannot listen on local port{port}"))
            .cause(error.to_string())
            .hint("run swarmctl ui without --port to use a free port")
    })?;
    println!("{}\nPress Ctrl-C to stop.", page.url());
    if !args.no_open && !open_browser(&page.single_use_url()) {
        println!("No browser was found. Open the URL above manually.");
    }
    let operator = DashboardConfig {
        cluster: cluster.name.clone(),
        role: cluster.role,
        api: swarm_client::Api::clone(client),
        format_error: |status| Failure::from(status).to_one_line(),
        program: std::env::current_exe()?,
        cluster_args: cluster.target_args.clone().into(),
        check_command,
    };
    tokio::select! {
        () = page.serve(operator) => {}
        () = wait_for_ctrl_c() => {}
    }
    Ok(())
}

/// Returns `false` if no browser could be started.
fn open_browser(address: &str) -> bool {
    let is_mac = cfg!(target_os = "macos");
    // Without a desktop, xdg-open may start a text browser in this terminal.
    let has_desktop =
        is_mac || ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    let mut browser = tokio::process::Command::new(if is_mac { "open" } else { "xdg-open" });
    browser.arg(address).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    for variable in crate::connection::token_login::SECRET_ENV_VARS {
        browser.env_remove(variable);
    }
    has_desktop && browser.spawn().is_ok()
}

/// Checks that the dashboard may run these arguments: the command must need no terminal and must exit by itself.
fn check_command(words: &[String]) -> std::result::Result<(), String> {
    let parsed = Cli::try_parse_from(std::iter::once("swarmctl").chain(words.iter().map(String::as_str)));
    match parsed {
        Ok(cli) if needs_terminal(&cli.command) => {
            Err("this command needs a terminal or runs until interrupted. Run it in a terminal".to_owned())
        }
        Err(error) if error.use_stderr() => Err(error.to_string()),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn needs_terminal(command: &Command) -> bool {
    match command {
        Command::Attach(_) | Command::PortForward(_) | Command::Ui(_) | Command::Docker(_) => true,
        Command::Top(args) => args.task.is_none() && !args.once,
        Command::Exec(args) => args.interactive == Some(true) || args.tty || args.no_tty,
        Command::Run(args) => args.interactive,
        Command::Events(args) => args.follow,
        Command::Stats(args) => !args.no_stream,
        Command::Status(args) => args.watch,
        Command::Service(command) => matches!(&**command, ServiceCommand::Logs(args) if args.lines.follow),
        Command::Stack(command) => matches!(&**command, StackCommand::Logs { lines, .. } if lines.follow),
        Command::Image(command) => matches!(command, ImageCommand::Build(args) if args.watch),
        Command::Logs(args) => args.lines.follow,
        Command::Build(args) => args.watch,
        Command::Compose(args) => match &args.command {
            ComposeCommand::Logs(args) => args.lines.follow,
            ComposeCommand::Up(args) => args.foreground.watch,
            ComposeCommand::Stats(args) => !args.no_stream,
            ComposeCommand::Events(args) => args.until.is_none(),
            command => matches!(
                command,
                ComposeCommand::Exec { .. }
                    | ComposeCommand::Attach { .. }
                    | ComposeCommand::Run(_)
                    | ComposeCommand::Watch(_)
            ),
        },
        Command::Up(args) => args.foreground.watch,
        Command::Explain(_)
        | Command::Adopt(_)
        | Command::Capacity(_)
        | Command::Ps(_)
        | Command::Container(_)
        | Command::Inspect(_)
        | Command::Restart(_)
        | Command::Stop(_)
        | Command::Start(_)
        | Command::Kill(_)
        | Command::Images { .. }
        | Command::Pull { .. }
        | Command::Login(_)
        | Command::Logout { .. }
        | Command::Builder(_)
        | Command::System(_)
        | Command::Down(_)
        | Command::Cluster(_)
        | Command::Token(_)
        | Command::Context(_)
        | Command::Node(_)
        | Command::Task(_)
        | Command::Registry(_)
        | Command::Secret(_)
        | Command::Config(_)
        | Command::Network(_)
        | Command::Route(_)
        | Command::Volume(_)
        | Command::Cp(_)
        | Command::Version(_)
        | Command::Completion { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dashboard_runs_only_commands_that_exit_by_themselves() {
        let check = |line: &str| check_command(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        for line in ["service rollback web", "service logs web", "exec web.1 ls", "node ls", "service --help"]
        {
            assert_eq!(check(line), Ok(()), "{line}");
        }
        for line in [
            "service logs -f web",
            "stack logs --follow shop",
            "exec -it web.1 sh",
            "logs -f web",
            "compose logs -f",
            "compose exec web sh",
            "events -f",
            "stats",
            "ui",
            "attach web.1",
        ] {
            assert!(check(line).is_err_and(|why| why.contains("terminal")), "{line}");
        }
        assert!(check("service rollbak web").is_err_and(|why| why.contains("rollback")));
    }
}
