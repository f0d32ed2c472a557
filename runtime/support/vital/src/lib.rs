//! Exits the process when an essential thread or task panics, so that systemd restarts the daemon.
//!
//! The exit is immediate, because a graceful shutdown would wait for the dead thread. The daemon's state survives a
//! crash, and containers keep running under their shims.
#![forbid(unsafe_code)]

/// `EX_SOFTWARE` of sysexits(3).
pub const PANIC_EXIT_CODE: i32 = 70;

/// Wraps the body of a thread, so that a panic in it exits the process.
pub fn thread<T>(name: &'static str, body: impl FnOnce() -> T) -> impl FnOnce() -> T {
    move || {
        let _guard = ExitOnPanic(name);
        body()
    }
}

/// Wraps a task, so that a panic in it exits the process. Cancelling the task does not.
pub fn task<F: Future>(name: &'static str, body: F) -> impl Future<Output = F::Output> {
    let mut body = Box::pin(body);
    std::future::poll_fn(move |context| thread(name, || body.as_mut().poll(context))())
}

struct ExitOnPanic(&'static str);

impl Drop for ExitOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(
                part = self.0,
                "internal error: a part of swarmd panicked; exiting so that swarmd is restarted"
            );
            std::process::exit(PANIC_EXIT_CODE);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const CASE: &str = "SWARM_VITAL_CASE";

    fn run(case: &str) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        match case {
            "thread panics" => drop(std::thread::spawn(thread("test", || panic!())).join()),
            "thread returns" => drop(std::thread::spawn(thread("test", || ())).join()),
            "task panics" => drop(runtime.block_on(runtime.spawn(task("test", async { panic!() })))),
            "task is cancelled by another task's panic" => runtime.block_on(async {
                let owner = tokio::spawn(async {
                    tokio::select! {
                        biased;
                        () = task("test", std::future::pending()) => {}
                        _ = async { panic!() } => {}
                    }
                });
                assert!(owner.await.is_err());
            }),
            _ => unreachable!("unknown case {case}"),
        }
    }

    #[test]
    fn only_a_panic_in_a_vital_part_exits_the_process() {
        if let Ok(case) = std::env::var(CASE) {
            return run(&case);
        }
        for (case, code) in [
            ("thread panics", PANIC_EXIT_CODE),
            ("task panics", PANIC_EXIT_CODE),
            ("thread returns", 0),
            ("task is cancelled by another task's panic", 0),
        ] {
            let output = Command::new(std::env::current_exe().unwrap()).env(CASE, case).output().unwrap();
            assert_eq!(output.status.code(), Some(code), "{case}");
        }
    }
}
