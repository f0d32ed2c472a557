//! Build progress. A terminal shows the running steps and their last lines in place; other outputs get every line.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Instant;

use swarm_proto::v1;

use crate::cli::ProgressFormat;
use crate::progress::{LiveArea, can_redraw, max_progress_lines};

const MAX_STEP_OUTPUT_LINES: usize = 4;
/// The number of Dockerfile lines shown before and after a failed line.
const CONTEXT_LINES: usize = 2;

pub struct BuildDisplay {
    mode: DisplayMode,
    /// The label of this build if several builds are shown, otherwise empty.
    name: String,
    screen: Rc<SharedScreen>,
    /// The hostname of the node that builds, or empty until it is known.
    pub host: String,
    started: Instant,
    steps: BTreeMap<u32, RunningStep>,
    /// The current activity outside the Dockerfile's steps, e.g. pulling a base image.
    activity: Option<v1::BuildWork>,
}

/// The terminal area that concurrent builds share, one below the other.
#[derive(Default)]
pub struct SharedScreen {
    area: LiveArea,
    sections: RefCell<BTreeMap<String, Vec<String>>>,
}

impl SharedScreen {
    /// Prints the `permanent` line, then redraws the in-progress output of all builds below them.
    fn show(&self, name: &str, permanent: Option<String>, section: Vec<String>) {
        let mut parts = self.sections.borrow_mut();
        parts.insert(name.to_owned(), section);
        let mut frame: Vec<String> = parts.values().flatten().cloned().collect();
        frame.truncate(max_progress_lines());
        permanent.iter().for_each(|line| self.area.print(line));
        self.area.redraw(&frame);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DisplayMode {
    Quiet,
    Plain,
    Live,
}

struct RunningStep {
    name: String,
    started: Instant,
    recent_lines: VecDeque<String>,
}

impl BuildDisplay {
    pub fn new(form: ProgressFormat, quiet: bool) -> Self {
        Self::with_screen(form, quiet, String::new(), &Rc::default())
    }

    pub fn with_screen(mode: ProgressFormat, quiet: bool, name: String, screen: &Rc<SharedScreen>) -> Self {
        let mode = match mode {
            _ if quiet => DisplayMode::Quiet,
            ProgressFormat::Auto if can_redraw() => DisplayMode::Live,
            ProgressFormat::Auto | ProgressFormat::Plain => DisplayMode::Plain,
        };
        Self {
            mode,
            name,
            screen: Rc::clone(screen),
            host: String::new(),
            started: Instant::now(),
            steps: BTreeMap::new(),
            activity: None,
        }
    }

    pub fn start_step(&mut self, step: v1::BuildStep) {
        let name = strip_control_chars(&step.name);
        self.print_plain(&format!("#{} {name}", step.number));
        self.activity = None;
        self.steps.insert(
            step.number,
            RunningStep { name, started: Instant::now(), recent_lines: VecDeque::new() },
        );
    }

    pub fn add_output(&mut self, output: &v1::BuildOutput) {
        let line = strip_control_chars(&output.line);
        self.print_plain(&format!("#{} {line}", output.number));
        let Some(step) = self.steps.get_mut(&output.number) else { return };
        if step.recent_lines.len() == MAX_STEP_OUTPUT_LINES {
            step.recent_lines.pop_front();
        }
        step.recent_lines.push_back(line);
    }

    pub fn finish_step(&mut self, ended: &v1::BuildStepEnded) {
        let Some(step) = self.steps.remove(&ended.number) else { return };
        let seconds = step.started.elapsed().as_secs_f64();
        let took = if ended.cached { "cached".to_owned() } else { format!("{seconds:.1} s") };
        match self.mode {
            DisplayMode::Quiet => {}
            DisplayMode::Plain => self.print_plain(&format!("#{} {took}", ended.number)),
            DisplayMode::Live => self.draw(Some(format!("{}   {took}", step.name))),
        }
    }

    pub fn set_activity(&mut self, work: v1::BuildWork) {
        if self.mode == DisplayMode::Plain && self.activity.as_ref().is_none_or(|last| last.what != work.what)
        {
            self.print_plain(&strip_control_chars(&work.what));
        }
        self.activity = Some(work);
    }

    pub fn print_notice(&mut self, notice: &str) {
        match self.mode {
            DisplayMode::Quiet => {}
            DisplayMode::Plain => self.print_plain(notice),
            DisplayMode::Live => self.draw(Some(notice.to_owned())),
        }
    }

    fn print_plain(&self, line: &str) {
        if self.mode == DisplayMode::Plain {
            eprintln!("{}{}{line}", self.name, if self.name.is_empty() { "" } else { " " });
        }
    }

    pub fn redraw(&mut self) {
        if self.mode == DisplayMode::Live {
            self.draw(None);
        }
    }

    /// Shows another build in place of the previous one.
    pub fn restart(&mut self, notice: &str) {
        (self.steps, self.activity) = (BTreeMap::new(), None);
        self.print_notice(notice);
    }

    pub fn finish(&mut self) {
        if self.mode == DisplayMode::Live {
            self.steps.clear();
            self.screen.show(&self.name, None, Vec::new());
        }
    }

    /// Prints the failed step's last output, unless it was already printed, and the step's lines of the Dockerfile.
    pub fn print_failure(&mut self, failure: &v1::BuildFailure, dockerfile: &str) {
        self.finish();
        if self.mode != DisplayMode::Plain {
            failure.output.iter().for_each(|line| eprintln!("{}", strip_control_chars(line)));
        }
        eprint!("{}", dockerfile_excerpt(dockerfile, failure.line));
    }

    /// Prints the `permanent` line, if any, and redraws the running steps below it.
    fn draw(&mut self, permanent: Option<String>) {
        let on_host = if self.host.is_empty() { String::new() } else { format!(" on {}", self.host) };
        let name = if self.name.is_empty() { String::new() } else { format!(" {}", self.name) };
        let mut frame =
            vec![format!("building{name}{on_host}   {:.1} s", self.started.elapsed().as_secs_f64())];
        frame.extend(
            self.activity
                .iter()
                .map(|work| strip_control_chars(&format!("{}   {}", work.what, work.progress))),
        );
        for step in self.steps.values() {
            frame.push(format!("{}   {:.1} s", step.name, step.started.elapsed().as_secs_f64()));
            let hidden = step.recent_lines.len().saturating_sub(MAX_STEP_OUTPUT_LINES);
            frame.extend(step.recent_lines.iter().skip(hidden).map(|line| format!("  {line}")));
        }
        self.screen.show(&self.name, permanent, frame);
    }
}

/// Returns the text that a terminal would finally show, without colours and cursor movements.
pub fn strip_control_chars(text: &str) -> String {
    let text = text.trim_end_matches('\r');
    let text = text.rsplit('\r').next().unwrap_or(text);
    swarm_model::terminal_text::strip(text).replace('\t', "    ").replace('\n', "")
}

/// Returns `line` of the Dockerfile with the surrounding lines, or an empty string for line 0.
pub fn dockerfile_excerpt(dockerfile: &str, line: u32) -> String {
    let Some(line) = usize::try_from(line).ok().filter(|line| *line > 0) else { return String::new() };
    let around = (1..)
        .zip(dockerfile.lines())
        .skip(line.saturating_sub(CONTEXT_LINES + 1))
        .take(2 * CONTEXT_LINES + 1);
    around
        .take_while(|(number, _)| *number <= line + CONTEXT_LINES)
        .map(|(number, text)| {
            let mark = if number == line { '>' } else { ' ' };
            format!("{mark}{number:>4} | {}\n", strip_control_chars(text))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_movements_are_stripped_from_output() {
        assert_eq!(strip_control_chars("10 %\r20 %\r100 %\r"), "100 %");
        assert_eq!(strip_control_chars("\x1b[1;32mok\x1b[0m\x07\x1b[2Jx\ty"), "okx    y");
        assert_eq!(strip_control_chars("\x1b"), "");
    }

    #[test]
    fn a_failure_shows_its_line() {
        let dockerfile = "FROM a\nRUN b\nRUN c\nRUN d\nRUN e\nRUN f\n";
        assert_eq!(dockerfile_excerpt(dockerfile, 1), ">   1 | FROM a\n    2 | RUN b\n    3 | RUN c\n");
        assert!(
            dockerfile_excerpt(dockerfile, 5).starts_with("    3 | RUN c\n    4 | RUN d\n>   5 | RUN e\n")
        );
        assert_eq!(dockerfile_excerpt(dockerfile, 0), "");
    }
}
