//! The [`crate::mutation_scripts`] that need sites and their visitors.

use std::time::Duration;

use swarm_manager_core::api::*;
use swarm_model::{
    Availability, DependencyCondition, NodeSpec, STATE_FORMAT, SleepPolicy, VolumeScope, VolumeSpec,
};

use super::endings::SETTLE_TIME;
use super::sites::{PREVIEW, SCHEDULED_LABEL, SITES, VOLUMES, host_of};
use super::{Feature, caller};
use crate::script::specs::{constraint, dependency, deploy_request, route, service, stack, with_volumes};
use crate::world::World;

const SITE: &str = SITES[0];
const LONG_TTL: Duration = Duration::from_hours(24);

fn start(world: &mut World) {
    world.workload.fixed_weights.extend([(Feature::Scopes, 1), (Feature::Previews, 1)]);
    world.init_cluster();
    world.set_state_format(STATE_FORMAT);
    world.add_nodes();
    world.prepare_sites();
}

fn volume(name: String) -> VolumeSpec {
    VolumeSpec {
        name,
        labels: [].into(),
        scope: VolumeScope::Single,
        warm_copies: 0,
        max_lag: None,
        host_path: None,
    }
}

/// Returns a site with a web service, and a database on a worker.
fn plain_site(site: &str) -> DeployStack {
    let volumes = VOLUMES.map(|name| format!("{site}_{name}"));
    let mut db = with_volumes(&format!("{site}_db"), 1, &volumes.each_ref().map(String::as_str));
    db.task.placement.constraints = vec![constraint("node.role==worker")];
    let mut web = service(&format!("{site}_web"), 1);
    web.routes = vec![route(&host_of(site), "/", 80)];
    web.depends_on.insert(db.name.clone(), dependency(DependencyCondition::Started));
    deploy_request(&StackSpec { volumes: volumes.map(volume).into(), ..stack(site, &[&web, &db]) })
}

fn preview(ttl: Duration) -> DeployStack {
    let preview = Some(PreviewRequest { of: SITE.to_owned(), name: "pr1".to_owned(), ttl });
    DeployStack { preview, ..plain_site(PREVIEW) }
}

fn deploy(world: &mut World, request: DeployStack) -> Option<()> {
    world.submit(request)?.ok()?;
    world.run_seconds(3);
    Some(())
}

fn start_asleep(world: &mut World) -> Option<()> {
    start(world);
    let mut site = plain_site(SITE);
    site.spec.services[0].sleep = Some(SleepPolicy { after: Duration::from_secs(2), whole_stack: true });
    deploy(world, site)?;
    await_sleep(world)
}

fn await_sleep(world: &mut World) -> Option<()> {
    let is_asleep = |world: &mut World| {
        world.committed.unfinished_tasks().next().is_none()
            && world.committed.services.values().all(|it| it.is_asleep())
    };
    world.run_until(SETTLE_TIME * 6, is_asleep).then_some(())
}

fn visit(world: &mut World) -> Option<()> {
    world.run_seconds(5);
    world.check_visitors();
    Some(())
}

pub fn lose_node_of_preview(world: &mut World) -> Option<()> {
    start(world);
    deploy(world, preview(LONG_TTL))?;
    world.lose_data_node()
}

pub fn recover_renewed_preview(world: &mut World) -> Option<()> {
    start(world);
    deploy(world, preview(Duration::from_secs(5)))?;
    world.back_up_state();
    deploy(world, preview(LONG_TTL))?;
    world.recover_older_state();
    world.workload.is_recovered.then_some(())
}

pub fn roll_back_to_backups(world: &mut World) -> Option<()> {
    start(world);
    let mut site = plain_site(SITE);
    let data = &mut site.spec.volumes[0];
    data.labels.insert(SCHEDULED_LABEL.to_owned(), String::new());
    site.backups = [(data.name.clone(), world.draw(SITE).schedule())].into();
    deploy(world, site.clone())?;
    site.spec.services[0].task.container.env.push("VERSION=2".to_owned());
    deploy(world, DeployStack { backups: [].into(), ..site })?;
    let rollback = RollbackStack { to_revision: Some(1), ..world.draw(SITE).roll_back_stack() };
    world.send_request_as(caller(None), Request::command(rollback), false);
    visit(world)
}

/// No node accepts tasks. The site has no data, so that the overview names the service instead of a node.
pub fn block_wake(world: &mut World) -> Option<()> {
    start(world);
    let mut site = plain_site(SITE);
    site.spec.services[0].sleep = Some(SleepPolicy { after: Duration::from_secs(2), whole_stack: true });
    site.spec.services[1].task.container.mounts.clear();
    deploy(world, site)?;
    await_sleep(world)?;
    for node in world.committed.clone().nodes.values() {
        let spec = NodeSpec { availability: Availability::Pause, ..NodeSpec::clone(&node.spec) };
        world.submit(UpdateNode { node: node.id.to_string(), version: node.version, spec })?.ok()?;
    }
    visit(world)
}

pub fn stop_service(world: &mut World, name: &str) -> Option<()> {
    start_asleep(world)?;
    world.change_service(name, |spec| spec.stopped = true)?;
    world.run_for(SETTLE_TIME);
    visit(world)
}

pub fn cut_power(world: &mut World) -> Option<()> {
    start(world);
    deploy(world, plain_site(SITE))?;
    world.cut_all_power();
    visit(world)
}

pub fn use_foreign_name(world: &mut World) -> Option<()> {
    start(world);
    let mut site = plain_site(SITE);
    site.spec.services.clear();
    site.spec.volumes.push(volume(format!("{}_data", SITES[1])));
    let id = world.send_request_as(caller(Some(SITE)), Request::command(site), false)?;
    world.workload.foreign_requests.insert(id);
    world.run_seconds(1);
    Some(())
}

/// Restores several times, because a simulated restore may die, or finish before the request arrives.
pub fn visit_during_restores(world: &mut World) -> Option<()> {
    start_asleep(world)?;
    for _ in 0..12 {
        let restore = world.draw(SITE).restore_volume()?;
        world.start_replacement(SITE, &restore.into());
        world.run_for(Duration::from_millis(300));
        world.check_visitors();
        await_sleep(world)?;
    }
    Some(())
}
