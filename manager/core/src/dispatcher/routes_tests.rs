//! Tests that every delta of the route table leads to a state that the store has had.

use std::sync::Arc;

use swarm_model::{ManagerMessage, NodeId, Route, RoutesApplied, RoutesDelta, ServiceId, Timestamp};

use super::{RouteTasks, Routes};
use crate::interface::{Effect, SessionId};
use crate::observed::TaskObservations;
use crate::store::{Action, Payload, Store};
use swarm_fixtures::{cluster, node, service};

/// Returns a store in which the services 1 and 2 have routes with these paths.
fn store_with(paths: [&[&str]; 2]) -> Store {
    let mut actions = vec![Action::CreateCluster(Box::new(cluster())), Action::CreateNode(Box::new(node(1)))];
    for (number, paths) in (1..).zip(paths) {
        let mut service = service(number, &format!("web{number}"), Vec::new());
        let routes = paths.iter().map(|path| Route::new("shop.test", path, 80));
        Arc::make_mut(&mut service.spec).routes = routes.collect();
        actions.push(Action::CreateService(Box::new(service)));
    }
    let mut store = Store::default();
    assert_eq!(store.apply(1, Payload { at: Timestamp::ZERO, by: None, actions }).errors, []);
    store
}

fn flush(routes: &mut Routes, store: &Store, seconds: u64) -> Option<RoutesDelta> {
    let tasks = RouteTasks {
        eligible_tasks: &|_| Vec::new(),
        observed: &TaskObservations::default(),
        sleeping_candidates: &[].into(),
        held_routes: &[].into(),
    };
    let mut effects = Vec::new();
    routes.flush(Timestamp::from_micros(seconds * 1_000_000), store, &tasks, &mut effects);
    effects.into_iter().find_map(|effect| match effect {
        Effect::Session { message: ManagerMessage::Routes(delta), .. } => Some(delta),
        _ => None,
    })
}

#[test]
fn a_lagging_agent_gets_both_rows_of_a_route_that_moved() {
    let (before, after) = (store_with([&["/", "/admin"], &[]]), store_with([&["/"], &["/admin"]]));
    let (node, [first, second]) = (NodeId::from_u128(1), [1, 2].map(ServiceId::from_u128));
    let mut routes = Routes::new(1, &before);
    routes.connect(node, SessionId(1));
    let version = flush(&mut routes, &before, 1).expect("the agent gets the full table").version;
    routes.mark_service(first);
    assert_eq!(flush(&mut routes, &before, 2), None);
    // The route moves, and the agent acknowledges before the next version is due.
    routes.mark_service(first);
    routes.mark_service(second);
    routes.acknowledge(node, RoutesApplied { version, ..RoutesApplied::default() });
    let delta = flush(&mut routes, &after, 2).expect("the agent lacks a version");
    let rows = delta.services.values().flatten().flat_map(|row| &row.routes);
    assert_eq!(rows.map(|(route, _)| route.path.as_str()).collect::<Vec<_>>(), ["/", "/admin"]);
}
