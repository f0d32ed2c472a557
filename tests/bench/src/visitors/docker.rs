//! Runs the good release with Docker Compose on a private engine, with a published port instead of the route.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use swarm_test_support::{Missing, skip};
use swarm_tests::docker_engine::DockerEngine;
use swarm_tests::e2e::{Arguments, Cluster, Output, in_netns};
use swarm_tests::programs::{COMPOSE, DOCKER};

use super::Event;
use super::client::Site;
use super::files::{Front, Release, Shape};
use super::hosts::in_parallel;
use super::observe::observe;
use super::row::{Outcome, Row, Subject};
use super::shops::LIST_ORDERS;

const FIRST_PORT: u16 = 8000;

pub fn run(cluster: &Cluster, images: &[PathBuf], shapes: &[Shape], rate: u32) -> anyhow::Result<Vec<Row>> {
    if let Some(error) = DOCKER.iter().chain([&COMPOSE]).find_map(|it| it.path().err()) {
        skip(Missing::Program, &format!("the comparison with Docker Compose: {error}"));
        return Ok(Vec::new());
    }
    // Two containers cannot publish the same port.
    let possible = shapes.iter().copied().filter(|it| it.front == Front::Nginx || it.replicas == 1);
    let projects: Vec<(Shape, u16)> = possible.zip(FIRST_PORT..).collect();
    if projects.is_empty() {
        return Ok(Vec::new());
    }
    eprintln!("starting Docker");
    let docker = DockerEngine::start(cluster)?;
    images.iter().try_for_each(|image| docker.load(image))?;
    in_netns(&docker.netns()?, || measure(cluster, &docker, &projects, rate))
}

fn measure(cluster: &Cluster, docker: &DockerEngine, projects: &[(Shape, u16)], rate: u32) -> Vec<Row> {
    let compose = |(shape, port): (Shape, u16), release, arguments: &str| {
        let file = cluster.write(&format!("docker-{shape}.yaml"), shape.compose_file(release, Some(port)));
        Output::of(docker.compose().args(["-f", &file]).args(arguments.words()))
    };
    let sites = in_parallel(projects, |project @ (shape, port)| {
        compose(project, Release::First, "up --detach").assert_code(0);
        let site = Site {
            timeout: super::client::TIMEOUT,
            stack: shape.to_string(),
            address: (Ipv4Addr::LOCALHOST, port).into(),
        };
        site.wait_serving(Release::First);
        site
    });
    Event::Good.announce();
    let expected = Release::Second;
    let (commands, observations) =
        observe(None, &sites, rate, || in_parallel(projects, |it| compose(it, expected, "up --wait")));
    let rows = projects.iter().zip(&commands).zip(&observations).map(|((&project, command), observation)| {
        let orders = compose(project, expected, LIST_ORDERS);
        orders.assert_code(0);
        let has_expected_tasks =
            compose(project, expected, "ps -q app").stdout.lines().count() == project.0.replicas;
        let outcome =
            Outcome { is_rejected: false, command, expected, has_expected_tasks, stored: &orders.stdout };
        Row::new(Event::Good, Subject::Docker(project.0), observation, &outcome)
    });
    rows.collect()
}
