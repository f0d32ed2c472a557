//! The text output of `status`, wrapped to the terminal's width.
//!
//! A suggested command gets its own line and is never wrapped, so that it can be copied.

use std::io::IsTerminal;

use swarm_model::terminal_text::escape;
use swarm_proto::v1;

const DEFAULT_WIDTH: usize = 80;
const MIN_WIDTH: usize = 40;
const BOLD: &str = "1";
/// The maximum number of problems shown as text. The JSON output lists all problems.
const MAX_PROBLEMS: usize = 20;

#[derive(Debug, Clone, Copy)]
pub enum StatusSymbol {
    Error,
    Warning,
    InProgress,
    Notice,
}

pub struct Page {
    width: usize,
    is_coloured: bool,
    is_unicode: bool,
    text: String,
}

impl Page {
    pub fn new() -> Self {
        let is_terminal = std::io::stdout().is_terminal();
        let size =
            rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| usize::from(size.ws_col));
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(variable);
        // Without locale variables, as in many containers, Unicode support is assumed.
        let is_unicode = locale.is_none_or(|it| !matches!(it.as_str(), "C" | "POSIX") || it.contains("UTF"));
        Self {
            width: if size == 0 { DEFAULT_WIDTH } else { size.max(MIN_WIDTH) },
            is_coloured: is_terminal && variable("NO_COLOR").is_none(),
            is_unicode,
            text: String::new(),
        }
    }

    /// Prints the page after `prefix`, which may be an escape sequence.
    pub fn print(self, prefix: &'static str) {
        crate::stdio::print_raw(&format!("{prefix}{}", self.text));
    }

    pub fn add_line(&mut self, text: &str) {
        self.add_styled("", text);
        self.text.push('\n');
    }

    pub fn add_bold_line(&mut self, text: &str) {
        self.add_styled(BOLD, text);
        self.text.push('\n');
    }

    /// Appends text in an SGR style, or plain if `style` is empty. All text passes through here and is escaped.
    fn add_styled(&mut self, style: &'static str, text: &str) {
        let text = escape(text);
        if self.is_coloured && !style.is_empty() {
            self.text.push_str(&format!("\x1b[{style}m{text}\x1b[0m"));
        } else {
            self.text.push_str(&text);
        }
    }

    /// Appends an empty line and the title of a problem or an operation.
    fn add_title(&mut self, symbol: StatusSymbol, name: &str, state: &str, since: u64) {
        let (colour, sign, letter) = match symbol {
            StatusSymbol::Error => ("31", "✕", "x"),
            StatusSymbol::Warning => ("33", "▲", "!"),
            StatusSymbol::Notice => ("33", "Notice:", "Notice:"),
            StatusSymbol::InProgress => ("36", "◐", "~"),
        };
        self.add_line("");
        self.add_styled(colour, if self.is_unicode { sign } else { letter });
        self.text.push(' ');
        self.add_styled(BOLD, name);
        self.add_line(&format!("  {state}  since {}", format_time(since)));
    }

    /// Appends `text`, wrapped at word boundaries, with every line indented by `indent` spaces.
    pub fn add_wrapped(&mut self, indent: usize, text: &str) {
        let text_width = self.width.saturating_sub(indent).max(1);
        let mut line = String::new();
        for word in escape(text).split_whitespace() {
            if !line.is_empty() && line.chars().count() + 1 + word.chars().count() > text_width {
                self.add_line(&format!("{:indent$}{line}", ""));
                line.clear();
            }
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
        if !line.is_empty() {
            self.add_line(&format!("{:indent$}{line}", ""));
        }
    }

    pub fn add_overview(&mut self, overview: &v1::ClusterOverview) {
        self.add_bold_line(&overview.verdict);
        self.add_wrapped(0, &overview.detail);
        for problem in overview.problems.iter().take(MAX_PROBLEMS) {
            self.add_problem(problem);
        }
        let more = overview.problems.len().saturating_sub(MAX_PROBLEMS);
        if more > 0 {
            self.add_line(&format!("\nand {more} more; to list all problems: swarmctl status --format json"));
        }
        for operation in overview.under_way.iter().take(MAX_PROBLEMS) {
            self.add_operation(operation);
        }
        for notice in overview.notices.iter().take(MAX_PROBLEMS) {
            let name = notice.subject.as_ref().map_or("", |subject| &subject.name);
            self.add_title(StatusSymbol::Notice, name, &notice.state, notice.since);
            self.add_wrapped(2, &notice.cause);
            notice.remedies.iter().for_each(|remedy| self.add_remedy(remedy));
        }
    }

    pub fn add_problem(&mut self, problem: &v1::Problem) {
        let subject = problem.subject.clone().unwrap_or_default();
        let symbol = if problem.is_warning { StatusSymbol::Warning } else { StatusSymbol::Error };
        self.add_title(symbol, &subject.name, &problem.label(), problem.since);
        self.add_wrapped(2, &problem.cause);
        let others: Vec<&str> = problem.others.iter().map(|other| other.name.as_str()).collect();
        if !others.is_empty() {
            self.add_wrapped(2, &format!("also affects {}", others.join(", ")));
        }
        self.add_wrapped(2, &problem.change);
        for remedy in &problem.remedies {
            self.add_remedy(remedy);
        }
    }

    fn add_remedy(&mut self, remedy: &v1::Remedy) {
        if !remedy.host.is_empty() {
            self.add_line(&format!("    on {}:", remedy.host));
        }
        let indent = if remedy.host.is_empty() { "    " } else { "      " };
        // Append the command's warning as a shell comment, so that the whole line can be pasted into a shell.
        let caution = if remedy.caution.is_empty() { "" } else { "  # " };
        self.add_line(&format!("{indent}{}{caution}{}", remedy.command, remedy.caution));
    }

    fn add_operation(&mut self, operation: &v1::UnderWay) {
        let subject = operation.subject.clone().unwrap_or_default();
        self.add_title(StatusSymbol::InProgress, &subject.name, &operation.what, operation.since);
        let end = match operation.expected_end {
            0 => String::new(),
            end => format!(", ETA {}", format_time(end)),
        };
        self.add_wrapped(2, &format!("{}{end}", operation.progress));
    }
}

/// Formats a timestamp in local time: `12:44` for today, `Tue 03:12` within six days, otherwise `2026-03-01`.
pub fn format_time(micros: u64) -> String {
    let time = i64::try_from(micros).ok().and_then(|it| jiff::Timestamp::from_microsecond(it).ok());
    let Some(time) = time.filter(|_| micros > 0) else { return "?".to_owned() };
    let time = time.to_zoned_datetime(jiff::tz::TimeZone::system());
    let today = jiff::ZonedDateTime::now();
    let hours = today.duration_since(&time).as_hours().abs();
    let form = match hours {
        _ if time.date() == today.date() => "%H:%M",
        0..144 => "%a %H:%M",
        _ => "%Y-%m-%d",
    };
    time.strftime(form).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page() -> Page {
        Page { width: 40, is_coloured: false, is_unicode: true, text: String::new() }
    }

    #[test]
    fn only_our_own_colours_reach_the_terminal() {
        let mut page = Page { is_coloured: true, ..page() };
        page.add_bold_line("\x1b[31ma");
        page.add_wrapped(0, "\u{202e}b");
        assert_eq!(page.text, "\x1b[1m\\u001b[31ma\x1b[0m\n\\u202eb\n");
    }

    #[test]
    fn text_is_wrapped_but_commands_are_not() {
        let command = "swarmctl service update --limit-memory 3G shop_worker";
        let problem = v1::Problem {
            subject: Some(v1::Subject { name: "shop_worker".to_owned(), ..Default::default() }),
            state: "4 of 6 run".to_owned(),
            cause: "worker.2 and worker.5 are killed: out of memory (limit 2 GiB)".to_owned(),
            remedies: vec![
                v1::Remedy { command: command.to_owned(), ..Default::default() },
                v1::Remedy {
                    command: "systemctl restart swarmd".to_owned(),
                    host: "a".to_owned(),
                    ..Default::default()
                },
                v1::Remedy {
                    command: "swarmctl x".to_owned(),
                    caution: "loses it".to_owned(),
                    ..Default::default()
                },
            ],
            ..Default::default()
        };
        let mut page = page();
        page.add_problem(&problem);
        let lines = [
            "",
            "✕ shop_worker  4 of 6 running  since ?",
            "  worker.2 and worker.5 are killed: out",
            "  of memory (limit 2 GiB)",
            &format!("    {command}"),
            "    on a:",
            "      systemctl restart swarmd",
            "    swarmctl x  # loses it",
            "",
        ];
        assert_eq!(page.text, lines.join("\n"));
    }
}
