//! `sim`: runs the simulator. Exits with 0 if all checks passed, and with 1 otherwise.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use mimalloc::MiMalloc;
use swarm_sim::campaign::{self, CampaignReport};
use swarm_sim::mutation_search::{self, Detection, SearchResult, SeedCounts};
use swarm_sim::{Mutation, RunResult, Violation, run};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// Runs whole clusters in one thread under one seed each, with faults, and checks what must hold.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// Replay one seed, and tell what happens
    #[arg(long, conflicts_with_all = ["seeds", "forever", "mutations"])]
    seed: Option<u64>,
    /// Run a range of seeds, as `1..1000`
    #[arg(long, value_parser = parse_range)]
    seeds: Option<std::ops::Range<u64>>,
    /// Run seeds until one fails
    #[arg(long)]
    forever: bool,
    /// Test the checks: each deliberate bug must fail its script, or else a seed
    #[arg(long)]
    mutations: bool,
    /// With one deliberate bug
    #[arg(long, value_parser = parse_mutation)]
    mutation: Option<Mutation>,
    /// Results as JSON, one line each
    #[arg(long, conflicts_with = "mutations")]
    json: bool,
    /// Threads
    #[arg(long, default_value_t = std::thread::available_parallelism().map_or(1, usize::from))]
    jobs: usize,
    /// Seeds that a deliberate bug without a script may survive
    #[arg(long, default_value_t = 40)]
    most: u64,
    /// Seeds with which each script must catch its deliberate bug
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
    script_seeds: u64,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // A panic in a core is reported as a violation, so the default panic message is suppressed.
    std::panic::set_hook(Box::new(|_| {}));
    let run = |range| campaign::run_seeds(range, arguments.jobs, arguments.mutation, print_progress);
    let tell = |report: &CampaignReport| {
        if arguments.json { print_json_report(report) } else { print_report(report) }
    };
    let passes = match (arguments.seed, arguments.seeds.clone(), arguments.mutations, arguments.forever) {
        (Some(seed), ..) => replay(seed, arguments.mutation, arguments.json),
        (None, Some(range), ..) => tell(&run(range)),
        (None, None, true, _) => verify_mutations(&arguments),
        (None, None, false, true) => run_until_failure(|range| tell(&run(range))),
        (None, None, false, false) => tell(&run(0..300)),
    };
    if passes { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn print_progress(runs: u64, elapsed: Duration) {
    eprintln!("{runs} seeds held, {:.1} per second", per_second(runs, elapsed));
}

fn per_second(runs: u64, elapsed: Duration) -> f64 {
    runs as f64 / elapsed.as_secs_f64().max(0.001)
}

fn replay(seed: u64, mutation: Option<Mutation>, json: bool) -> bool {
    let outcome = run(seed, mutation, !json);
    let violated = outcome.violation.as_ref();
    if json {
        let outcome = serde_json::json!({
            "seed": seed,
            "digest": format!("{:016x}", outcome.digest),
            "happenings": outcome.event_count,
            "simulated_s": outcome.simulated_time.as_secs_f64(),
            "violation": violated.map(|it| serde_json::json!({ "check": it.check, "text": it.text })),
        });
        println!("{outcome}");
        return violated.is_none();
    }
    println!(
        "seed {seed}: {} happenings in {:.1} s of the cluster's time, {} log entries, {} answers, digest {:016x}",
        outcome.event_count,
        outcome.simulated_time.as_secs_f64(),
        outcome.log_entries,
        outcome.responses,
        outcome.digest
    );
    match violated {
        Some(violation) => println!("VIOLATED {}: {}", violation.check, violation.text),
        None => println!("everything held"),
    }
    violated.is_none()
}

fn print_report(report: &CampaignReport) -> bool {
    if let Some(failure) = &report.failure {
        print_failure(failure);
    }
    report.missing_commands().iter().for_each(|command| println!("never committed: {command}"));
    println!(
        "{} seeds in {:.1} s, {:.1} per second ({:.1} h of the clusters' time, {} log entries, {} answers): {}",
        report.runs,
        report.elapsed.as_secs_f64(),
        per_second(report.runs, report.elapsed),
        report.simulated_time.as_secs_f64() / 3600.0,
        report.log_entries,
        report.responses,
        if report.has_passed() { "everything held" } else { "VIOLATED" }
    );
    report.has_passed()
}

fn print_json_report(report: &CampaignReport) -> bool {
    let failure = report.failure.as_ref().map(|failure| {
        let violation = failure.violation.as_ref();
        serde_json::json!({
            "seed": failure.seed,
            "check": violation.map(|it| it.check),
            "text": violation.map(|it| &it.text),
            "replay": format!("cargo sim --seed {}", failure.seed),
        })
    });
    let report_json = serde_json::json!({
        "seeds": report.runs,
        "seconds": report.elapsed.as_secs_f64(),
        "seeds_per_s": per_second(report.runs, report.elapsed),
        "simulated_hours": report.simulated_time.as_secs_f64() / 3600.0,
        "log_entries": report.log_entries,
        "answers": report.responses,
        "failure": failure,
        "never_committed": report.missing_commands(),
    });
    println!("{report_json}");
    report.has_passed()
}

fn print_failure(failure: &RunResult) {
    for line in &failure.trace {
        println!("{line}");
    }
    if let Some(violation) = &failure.violation {
        println!("seed {} VIOLATED {}: {}", failure.seed, violation.check, violation.text);
    }
    println!("replay it: cargo sim --seed {}", failure.seed);
}

fn run_until_failure(passes: impl Fn(std::ops::Range<u64>) -> bool) -> bool {
    const SEEDS_PER_ROUND: u64 = 1_000;
    // Derives the first seed from the clock, so that each invocation tries different seeds.
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let mut first = now.as_secs() * 1_000;
    while passes(first..first + SEEDS_PER_ROUND) {
        first += SEEDS_PER_ROUND;
    }
    false
}

fn verify_mutations(arguments: &Arguments) -> bool {
    let mutations = arguments.mutation.as_ref().map_or(Mutation::ALL, std::slice::from_ref);
    let seeds = SeedCounts { search: arguments.most, script: arguments.script_seeds };
    println!("{:<24} {:>6}  {:<20} WHAT IS WRONG", "DELIBERATE BUG", "SEED", "CAUGHT BY");
    let caught = mutation_search::count_caught(mutations, seeds, arguments.jobs, print_search_result);
    println!("{caught} of {} deliberate bugs were caught", mutations.len());
    caught == mutations.len()
}

fn print_search_result(mutation: Mutation, result: &SearchResult) {
    let (name, description) = (mutation.name(), mutation.describe());
    match result {
        Ok(Detection { seed, violation: Violation { check, text } }) => {
            let seed = seed.map_or("script".to_owned(), |seed| seed.to_string());
            println!("{name:<24} {seed:>6}  {check:<20} {description}: {text}");
        }
        Err(reason) => println!("{name:<24} {:>6}  {:<20} {description}: {reason}", "-", "NOT CAUGHT"),
    }
}

fn parse_range(text: &str) -> Result<std::ops::Range<u64>, String> {
    let parse = |text: &str| text.parse().map_err(|_| format!("{text:?} is not a seed"));
    let (first, end) = text.split_once("..").ok_or("a range is written as 1..1000")?;
    let range: std::ops::Range<u64> = parse(first)?..parse(end)?;
    if range.is_empty() { Err("the range is empty".to_owned()) } else { Ok(range) }
}

fn parse_mutation(name: &str) -> Result<Mutation, String> {
    let found = Mutation::ALL.iter().find(|mutation| mutation.name().eq_ignore_ascii_case(name));
    found.copied().ok_or_else(|| {
        let names: Vec<&str> = Mutation::ALL.iter().map(|mutation| mutation.name()).collect();
        format!("there is none; there are {}", names.join(", "))
    })
}
