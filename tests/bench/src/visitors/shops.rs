//! Runs the events on one stack per shape. The stacks share no service, and go through each event at the same time.

use swarm_tests::e2e::{Cluster, Output};

use super::Event;
use super::files::{Front, Release, Shape};
use super::hosts::{self, NODES, activate_only, and_then, drain, in_parallel};
use super::observe::observe;
use super::row::{Outcome, Row, Subject};

pub const LIST_ORDERS: &str = "exec -T db psql -Atc 'table orders'";
/// The application and nginx start on these nodes, so draining both moves each of their tasks.
const DRAINED_NODES: [&str; 2] = ["node-2", "node-3"];

struct Shops<'a> {
    cluster: &'a Cluster,
    shapes: &'a [Shape],
    /// The last release that should work.
    release: Release,
}

pub fn run(cluster: &Cluster, shapes: &[Shape], events: &[Event], rate: u32) -> Vec<Row> {
    let mut shops = Shops { cluster, shapes, release: Release::First };
    for (nodes, arguments) in [(1..=1, "db cache"), (2..=3, "--monitor")] {
        activate_only(cluster, nodes);
        in_parallel(shapes, |shape| shops.up(shape, Release::First, arguments).assert_code(0));
    }
    let rows = events.iter().flat_map(|event| shops.measure(*event, rate)).collect();
    in_parallel(shapes, |shape| shops.compose(shape, "down").assert_code(0));
    rows
}

impl Shops<'_> {
    fn measure(&mut self, event: Event, rate: u32) -> Vec<Row> {
        event.announce();
        activate_only(self.cluster, 1..=NODES);
        let sites = in_parallel(self.shapes, |shape| {
            // This deployment repairs a site that the previous event left broken.
            self.up(shape, self.release, "--monitor").assert_code(0);
            if event == Event::ScaleDown {
                self.scale(shape, shape.replicas + 1).assert_code(0);
            }
            let site = hosts::site(self.cluster, shape.to_string());
            site.wait_serving(self.release);
            site
        });
        let ((commands, expected), observations) =
            observe(Some(self.cluster), &sites, rate, || self.apply(event));
        let previous = std::mem::replace(&mut self.release, expected);
        let results = self.shapes.iter().zip(&commands).zip(&observations);
        let rows = results.map(|((&shape, command), observation)| {
            let orders = self.compose(shape, LIST_ORDERS);
            orders.assert_code(0);
            let has_expected_tasks = self.has_expected_tasks(shape, event);
            // An update of several routed replicas stops at the first one that fails, so the script never migrates.
            let is_rejected = event == Event::Bad
                || event == Event::Migration && shape.front == Front::App && shape.replicas > 1;
            let expected = if is_rejected { previous } else { expected };
            let outcome =
                Outcome { command, expected, is_rejected, has_expected_tasks, stored: &orders.stdout };
            Row::new(event, Subject::Shop(shape), observation, &outcome)
        });
        rows.collect()
    }

    /// Returns the result of each shape's commands, and the release that should run afterwards.
    fn apply(&self, event: Event) -> (Vec<Output>, Release) {
        let deploy = |release| in_parallel(self.shapes, |shape| self.up(shape, release, "--monitor"));
        match event {
            Event::Drain => {
                let [first, second] = DRAINED_NODES;
                let output = and_then(drain(self.cluster, first, ""), || drain(self.cluster, second, ""));
                (vec![output; self.shapes.len()], self.release)
            }
            Event::Good => (deploy(Release::Second), Release::Second),
            Event::ScaleDown => (in_parallel(self.shapes, |it| self.scale(it, it.replicas)), self.release),
            Event::Bad => (deploy(Release::Bad), self.release),
            Event::Migration => (in_parallel(self.shapes, |it| self.migrate(it)), Release::Migrated),
            _ => unreachable!("{event} has its own sites"),
        }
    }

    fn has_expected_tasks(&self, shape: Shape, event: Event) -> bool {
        let tasks = self.cluster.running(&format!("{shape}_app"));
        tasks.len() == shape.replicas
            && (event != Event::Drain || tasks.iter().all(|it| !DRAINED_NODES.contains(&it.node.as_str())))
    }

    fn migrate(&self, shape: Shape) -> Output {
        and_then(self.up(shape, Release::Migrated, ""), || {
            self.compose(shape, "exec -T app python3 /app/shop.py")
        })
    }

    fn up(&self, shape: Shape, release: Release, arguments: &str) -> Output {
        hosts::up(self.cluster, &shape.to_string(), &shape.compose_file(release, None), arguments)
    }

    fn scale(&self, shape: Shape, replicas: usize) -> Output {
        self.cluster.ctl(&format!("service scale {shape}_app={replicas}"))
    }

    fn compose(&self, shape: Shape, arguments: &str) -> Output {
        self.cluster.ctl(&format!("compose -f '{}' {arguments}", self.cluster.path(&format!("{shape}.yaml"))))
    }
}
