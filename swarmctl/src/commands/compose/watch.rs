//! `compose watch`: applies the `develop.watch` rules of a project when local files change.

mod rules;
mod sync;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use swarm_proto::v1;

use super::deployed::{DeployedServices, running_tasks};
use crate::cli::flags::Mode;
use crate::cli::{ComposeWatchArgs, DeployArgs, ProjectArgs, ProjectFiles};
use crate::connection::client::Client;
use crate::connection::wait_until::WaitUntil;
use crate::deploy::apply::{self, ExitedServicePolicy};
use crate::deploy::progress::FollowUntil;
use crate::deploy::{project, refresh};
use crate::display::interrupt::wait_for_ctrl_c;
use crate::failure::{Failure, Result};
use crate::image_build::file_watch::FileWatcher;
use crate::progress::Goal;
use crate::services;
use rules::{Action, Rule, Steps};

pub async fn run(client: &Client, project: &ProjectArgs, args: &ComposeWatchArgs) -> Result<()> {
    // Watching starts first, so that edits during the first build are not missed.
    let session = Session::new(client, project, &args.services, args.quiet)?;
    if !args.no_up {
        deploy(client, &session.deploy_args, &args.services).await?;
    }
    session.run().await
}

/// Applies the rules of `services`, or of all services if the list is empty, until Ctrl-C. The services must be
/// deployed. A failed action is printed, and watching continues.
pub async fn watch(client: &Client, project: &ProjectArgs, services: &[String]) -> Result<()> {
    Session::new(client, project, services, false)?.run().await
}

/// Returns the arguments of `up --build --remove-orphans=false`.
fn deploy_args(project: &ProjectArgs, quiet: bool) -> Result<DeployArgs> {
    let mut args = DeployArgs::default();
    args.stack_args.project_files = ProjectFiles::from_environment().map_err(Failure::usage)?;
    args.stack_args.project = project.clone();
    args.stack_args.images.build = true;
    args.wait.quiet = quiet;
    Ok(args)
}

async fn deploy(client: &Client, args: &DeployArgs, services: &[String]) -> Result<()> {
    Box::pin(apply::deploy(client, args, services, FollowUntil::SETTLED, ExitedServicePolicy::Rerun))
        .await
        .map(drop)
}

struct Session<'a> {
    client: &'a Client,
    project: &'a ProjectArgs,
    deploy_args: DeployArgs,
    rules: Arc<[Rule]>,
    watcher: FileWatcher,
}

impl<'a> Session<'a> {
    fn new(client: &'a Client, project: &'a ProjectArgs, services: &[String], quiet: bool) -> Result<Self> {
        let rules: Arc<[Rule]> = rules::read(&project::open_selected(project, services)?, services)?.into();
        let paths: Vec<PathBuf> = rules.iter().map(|rule| rule.path.clone()).collect();
        let filter = Arc::clone(&rules);
        let watcher = FileWatcher::new(&paths, move |path| filter.iter().any(|rule| rule.may_cover(path)))?;
        Ok(Self { client, project, deploy_args: deploy_args(project, quiet)?, rules, watcher })
    }

    async fn run(mut self) -> Result<()> {
        tokio::select! {
            biased;
            () = wait_for_ctrl_c() => Ok(()),
            result = self.follow_changes() => result,
        }
    }

    async fn follow_changes(&mut self) -> Result<()> {
        let services: BTreeSet<String> = self.rules.iter().map(|rule| rule.service.clone()).collect();
        for service in &services {
            self.keep_files_on_restart(service).await?;
        }
        for (service, steps) in rules::plan_initial_sync(&self.rules) {
            self.apply(service, &steps).await.unwrap_or_else(|failure| eprintln!("{failure}"));
        }
        eprintln!("watching the files of {}; press Ctrl-C to stop", Vec::from_iter(services).join(", "));
        loop {
            let mut changes = self.watcher.next().await;
            if changes.is_incomplete {
                changes.paths.extend(self.rules.iter().map(|rule| rule.path.clone()));
            }
            for (service, steps) in rules::plan(&self.rules, &changes.paths) {
                self.apply(service, &steps).await.unwrap_or_else(|failure| eprintln!("{failure}"));
            }
        }
    }

    async fn apply(&self, service: &str, steps: &Steps<'_>) -> Result<()> {
        let (client, names) = (self.client, [service.to_owned()]);
        if steps.rebuilds {
            eprintln!("{service}: rebuilding");
            let mut args = deploy_args(self.project, self.deploy_args.wait.quiet)?;
            args.stack_args.up.no_deps = true;
            deploy(client, &args, &names).await?;
            self.keep_files_on_restart(service).await?;
            eprintln!("{service}: rebuilt");
            return Ok(());
        }
        if !(steps.copies.is_empty() && steps.removals.is_empty()) {
            for task in running_tasks(client, self.project, service, None).await? {
                sync::apply(client, &task, steps)
                    .await
                    .map_err(|failure| failure.with_subject(&task.name()))?;
            }
            eprintln!(
                "{service}: synced files ({} copied, {} removed)",
                steps.copies.len(),
                steps.removals.len()
            );
        }
        if steps.restarts {
            let full_names = DeployedServices::find(client, self.project, &names).await?.full_names()?;
            refresh::restart(client, self.project, &full_names, &self.deploy_args.wait).await?;
            eprintln!("{service}: restarted");
        }
        for command in &steps.commands {
            for task in running_tasks(client, self.project, service, None).await? {
                sync::run_command(client, &task, command)
                    .await
                    .map_err(|failure| failure.with_subject(&task.name()))?;
            }
        }
        Ok(())
    }

    /// Turns on restarts in place for a service that is synced and restarted, because a new task would lack the synced
    /// files. The next deployment restores the setting of the Compose files.
    async fn keep_files_on_restart(&self, service: &str) -> Result<()> {
        let actions = || self.rules.iter().filter(|rule| rule.service == service).map(|rule| rule.action);
        if !(actions().any(Action::syncs) && actions().any(Action::restarts)) {
            return Ok(());
        }
        let name = DeployedServices::find(self.client, self.project, &[service.to_owned()])
            .await?
            .full_names()?
            .concat();
        let spec = services::get(self.client, &name).await?.spec.unwrap_or_default();
        if Mode::from_spec(&spec).is_job()
            || spec.task.and_then(|task| task.restart).is_some_and(|it| it.in_place)
        {
            return Ok(());
        }
        eprintln!(
            "{service}: turning on restarts in place, so that synced files survive a restart; to skip this step, set \
             x-swarm.restart_in_place: true"
        );
        let edit = |spec: &mut v1::ServiceSpec| {
            spec.task.get_or_insert_default().restart.get_or_insert_default().in_place = true
        };
        let edited = services::edit_spec(self.client, &name, edit).await?;
        let goal = if services::is_updating(&edited) { Goal::Updated } else { Goal::Running };
        services::follow_until(self.client, &edited, goal, &self.deploy_args.wait, WaitUntil::Ready).await
    }
}
