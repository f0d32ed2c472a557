//! Translates a node's build events into the messages of Docker's classic builder. Clients match on their text.
//!
//! A node reports only the instructions that change files. The others are reported with the next such step.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use swarm_build::OutlineEntry;
use swarm_proto::v1;
use swarm_proto::v1::build_news::News;

use super::options::BuildOptions;
use crate::routes::image_transfers::error_message;
use crate::to_docker::{familiar_name, split_tag};

const SHORT_ID_DIGITS: usize = 12;
const USING_CACHE: &str = " ---> Using cache\n";

pub struct ClassicProgress {
    outline: Vec<OutlineEntry>,
    /// The indexes in `outline` of the instructions that were reported.
    reported: BTreeSet<usize>,
    /// The stage of each running step.
    stages_by_step: BTreeMap<u32, usize>,
    /// The stages in which a step was not found in the cache.
    rebuilt_stages: BTreeSet<usize>,
    last_activity: String,
    tags: Vec<String>,
    no_cache: bool,
    is_quiet: bool,
}

fn text(text: impl Into<String>) -> Value {
    json!({ "stream": text.into() })
}

impl ClassicProgress {
    pub fn new(outline: Vec<OutlineEntry>, options: &BuildOptions) -> Self {
        Self {
            outline,
            reported: BTreeSet::new(),
            stages_by_step: BTreeMap::new(),
            rebuilt_stages: BTreeSet::new(),
            last_activity: String::new(),
            tags: options.tags.clone(),
            no_cache: options.request.no_cache,
            is_quiet: options.is_quiet,
        }
    }

    pub fn translate(&mut self, news: News) -> Vec<Value> {
        match news {
            News::Built(built) => self.finish(&built),
            News::Failed(failure) => self.fail(&failure),
            _ if self.is_quiet => Vec::new(),
            News::Begun(step) => match self.outline.iter().position(|entry| entry.line == step.line) {
                Some(index) => {
                    self.stages_by_step.insert(step.number, self.outline[index].stage);
                    self.report_through(index, true)
                }
                None => vec![text(format!("{}\n", step.name))],
            },
            News::Output(output) if output.is_stderr => {
                vec![text(format!("\x1b[91m{}\n\x1b[0m", output.line))]
            }
            News::Output(output) => vec![text(output.line + "\n")],
            News::Ended(step) => {
                let stage = self.stages_by_step.remove(&step.number);
                self.rebuilt_stages.extend(stage.filter(|_| !step.cached));
                step.cached.then(|| text(USING_CACHE)).into_iter().collect()
            }
            News::Work(work) if work.what != self.last_activity => {
                self.last_activity = work.what;
                vec![json!({ "status": self.last_activity })]
            }
            News::Work(_) | News::Files(_) | News::FinishedLayers(_) | News::SshQuestion(_) => Vec::new(),
        }
    }

    /// Reports the instruction at `last` and the earlier ones of its stage. `is_step` means that it runs on the node.
    fn report_through(&mut self, last: usize, is_step: bool) -> Vec<Value> {
        let (stage, total) = (self.outline[last].stage, self.outline.len());
        let is_unchanged = !self.no_cache && !self.rebuilt_stages.contains(&stage);
        let mut messages = Vec::new();
        for (index, entry) in self.outline.iter().enumerate().take(last + 1) {
            if entry.stage == stage && self.reported.insert(index) {
                messages.push(text(format!("Step {}/{total} : {}\n", index + 1, entry.text)));
                if is_unchanged && entry.keyword != "FROM" && !(is_step && index == last) {
                    messages.push(text(USING_CACHE));
                }
            }
        }
        messages
    }

    fn finish(&mut self, built: &v1::BuiltImage) -> Vec<Value> {
        let Some(id) = built.images.first().map(|image| &image.digest) else {
            return vec![error_message("the build produced no image")];
        };
        if self.is_quiet {
            return vec![text(format!("{id}\n"))];
        }
        let short_id: String = id.trim_start_matches("sha256:").chars().take(SHORT_ID_DIGITS).collect();
        let mut messages = self.report_through(self.outline.len() - 1, false);
        messages.push(text(format!(" ---> {short_id}\n")));
        messages.push(json!({ "aux": { "ID": id } }));
        messages.push(text(format!("Successfully built {short_id}\n")));
        for tag in &self.tags {
            let (repository, tag) = split_tag(familiar_name(tag));
            messages.push(text(format!("Successfully tagged {repository}:{}\n", tag.unwrap_or("latest"))));
        }
        messages
    }

    fn fail(&self, failure: &v1::BuildFailure) -> Vec<Value> {
        let v1::BuildFailure { line, reason, output, exit_code, command } = failure;
        let mut error = error_message(&match (exit_code, line) {
            (0, 0) => reason.clone(),
            (0, line) => format!("line {line} of the Dockerfile: {reason}"),
            (code, _) => format!("The command '{command}' returned a non-zero code: {code}"),
        });
        if *exit_code != 0 {
            error["errorDetail"]["code"] = json!(exit_code);
        }
        let unreported = output.iter().filter(|_| self.is_quiet).map(|line| text(format!("{line}\n")));
        unreported.chain([error]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(is_quiet: bool) -> ClassicProgress {
        let dockerfile =
            "FROM a AS unused\nRUN x\nFROM b AS app\nENV A=1\nRUN one\nRUN two\nCMD c\nFROM later";
        let options = BuildOptions { tags: vec!["web".to_owned()], is_quiet, ..Default::default() };
        ClassicProgress::new(swarm_build::outline(dockerfile, Some("app")).unwrap(), &options)
    }

    fn stream_of_a_build(is_quiet: bool) -> String {
        let begun = |number, line| News::Begun(v1::BuildStep { number, line, name: String::new() });
        let ended = |number, cached| News::Ended(v1::BuildStepEnded { number, cached });
        let output = News::Output(v1::BuildOutput { number: 2, line: "oh".to_owned(), is_stderr: true });
        let images = vec![v1::Image { digest: "sha256:0123456789abcdef".to_owned(), ..Default::default() }];
        let events = [
            begun(1, 5),
            ended(1, true),
            begun(2, 6),
            output,
            ended(2, false),
            News::Built(v1::BuiltImage { images }),
        ];
        let mut progress = progress(is_quiet);
        let messages = events.into_iter().flat_map(|news| progress.translate(news));
        messages.filter_map(|message| message["stream"].as_str().map(str::to_owned)).collect()
    }

    #[test]
    fn every_instruction_of_a_built_stage_is_a_step() {
        let expected = "Step 3/7 : FROM b AS app\nStep 4/7 : ENV A=1\n ---> Using cache\nStep 5/7 : RUN one\n \
            ---> Using cache\nStep 6/7 : RUN two\n\x1b[91moh\n\x1b[0mStep 7/7 : CMD c\n ---> 0123456789ab\n\
            Successfully built 0123456789ab\nSuccessfully tagged web:latest\n";
        assert_eq!(stream_of_a_build(false), expected);
        assert_eq!(stream_of_a_build(true), "sha256:0123456789abcdef\n");
    }

    #[test]
    fn a_failed_command_is_reported_with_its_exit_code() {
        let failure =
            v1::BuildFailure { exit_code: 7, command: "/bin/sh -c two".to_owned(), ..Default::default() };
        let message = "The command '/bin/sh -c two' returned a non-zero code: 7";
        let expected = json!({ "errorDetail": { "code": 7, "message": message }, "error": message });
        assert_eq!(progress(false).translate(News::Failed(failure)), [expected]);
    }
}
