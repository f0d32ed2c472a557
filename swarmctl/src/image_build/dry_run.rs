//! `image build --dry-run`: lists the build steps from the Dockerfile alone.
//!
//! Base images are not read, so their `ONBUILD` instructions and variables are missing.

use std::collections::BTreeMap;

use swarm_build::{NamedContext, Plan, PlanOutcome, Request, Source};
use swarm_model::Platform;
use swarm_proto::v1;

use super::prepare_request;
use super::progress::{dockerfile_excerpt, strip_control_chars};
use crate::cli::BuildArgs;
use crate::failure::{Failure, Result};

/// A placeholder for the configuration of every base image.
const PLACEHOLDER_CONFIG: &str = r#"{"os": "linux", "config": {}}"#;

pub fn run(args: BuildArgs) -> Result<()> {
    let (build, _) = prepare_request(BuildArgs { secret: Vec::new(), ..args })?;
    let request = plan_request(build);
    let plan = plan(&request).map_err(|error| {
        eprint!("{}", dockerfile_excerpt(&request.dockerfile, error.line));
        Failure::failed(format!("Dockerfile: {error}"))
    })?;
    print!("{}", format_plan(&plan));
    Ok(())
}

/// Returns the images that the Dockerfile refers to, or an empty list if the Dockerfile is invalid.
pub fn base_images(build: &v1::BuildImage) -> Vec<String> {
    match swarm_build::plan(&plan_request(build.clone()), &BTreeMap::new()) {
        Ok(PlanOutcome::NeedsImages(names)) => names.into_iter().collect(),
        Ok(PlanOutcome::Ready(_)) | Err(_) => Vec::new(),
    }
}

fn plan_request(build: v1::BuildImage) -> Request {
    let directories = build.directory_contexts.into_iter().map(|name| (name, NamedContext::Directory));
    let images = build.image_contexts.into_iter().map(|(name, image)| (name, NamedContext::Image(image)));
    let local_platform = || format!("linux/{}", Platform::canonical_arch(std::env::consts::ARCH));
    Request {
        dockerfile: build.dockerfile,
        target: Some(build.target_stage).filter(|target| !target.is_empty()),
        arguments: build.arguments,
        platform: if build.platform.is_empty() {
            local_platform()
        } else {
            build.platform.split(',').take(1).collect()
        },
        labels: build.labels,
        contexts: directories.chain(images).collect(),
    }
}

fn plan(request: &Request) -> std::result::Result<Plan, swarm_build::Error> {
    let mut images = BTreeMap::new();
    // Each iteration adds placeholders for the missing base images, which are finite, so the loop terminates.
    loop {
        match swarm_build::plan(request, &images)? {
            PlanOutcome::Ready(plan) => return Ok(plan),
            PlanOutcome::NeedsImages(names) => {
                images.extend(names.into_iter().map(|name| (name, PLACEHOLDER_CONFIG.to_owned())))
            }
        }
    }
}

fn format_plan(plan: &Plan) -> String {
    let from = |source: &Source| match source {
        Source::Scratch => "FROM scratch\n".to_owned(),
        Source::Image(name) => format!("FROM {}\n", strip_control_chars(name)),
        Source::Step(step) => format!("FROM #{}\n", step + 1),
    };
    let mut text = if plan.steps.is_empty() { from(&plan.result) } else { String::new() };
    for (index, step) in plan.steps.iter().enumerate() {
        if index.checked_sub(1).is_none_or(|before| step.base != Source::Step(before)) {
            text += &from(&step.base);
        }
        text += &format!("  #{:<3} line {:<4} {}\n", index + 1, step.line, strip_control_chars(&step.name));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_that_the_image_needs_are_listed_with_their_steps() {
        let dockerfile = "FROM rust AS made\nWORKDIR /src\nRUN make\nFROM rust AS unused\nRUN test\n\
                          FROM scratch\nCOPY --from=made /src/app /\n";
        let request = Request {
            dockerfile: dockerfile.to_owned(),
            platform: "linux/amd64".to_owned(),
            ..Request::default()
        };
        let listed = format_plan(&plan(&request).unwrap());
        let words: Vec<Vec<&str>> = listed.lines().map(|line| line.split_whitespace().collect()).collect();
        let shown = ["rust", "/src", "make", "scratch", "/"];
        assert!(words.iter().zip(shown).all(|(line, last)| line.last().unwrap().contains(last)), "{listed}");
        assert_eq!(words.len(), shown.len(), "{listed}");
    }
}
