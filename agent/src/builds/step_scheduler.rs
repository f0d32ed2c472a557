//! Runs build steps, a few at a time, once their dependencies are done. Finished layers are packed in the meantime.

use std::collections::BTreeSet;
use std::ops::Index;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{OnceLock, mpsc};
use std::thread;

use swarm_build::Plan;

use super::{Build, BuildError, BuildEvent, FinishedStep, MAX_CONCURRENT_STEPS, StepError};

/// The results of the finished steps, by their index in the plan.
pub(super) struct StepResults(Vec<OnceLock<FinishedStep>>);

impl StepResults {
    pub fn is_packed(&self, step: usize) -> bool {
        self.0[step].get().is_some_and(|finished| finished.layer.packed_metadata().is_some())
    }
}

impl Index<usize> for StepResults {
    type Output = FinishedStep;

    fn index(&self, step: usize) -> &FinishedStep {
        self.0[step].get().expect("a step begins after those that it needs")
    }
}

impl Build {
    /// Runs all steps. The first failure cancels the other steps.
    pub(super) fn run_steps(&self, plan: &Plan) -> Result<StepResults, BuildError> {
        let results = StepResults(plan.steps.iter().map(|_| OnceLock::new()).collect());
        let layers: BTreeSet<usize> = plan.layer_steps().collect();
        let mut waiting: BTreeSet<usize> = (0..plan.steps.len()).collect();
        let (sender, outcomes) = mpsc::channel();
        let runtime = tokio::runtime::Handle::current();
        thread::scope(|scope| -> Result<(), BuildError> {
            let mut running = 0;
            loop {
                let is_ready =
                    |step: &usize| plan.steps[*step].dependencies().all(|it| results.0[it].get().is_some());
                for step in waiting.extract_if(.., is_ready).take(MAX_CONCURRENT_STEPS - running) {
                    let (results, sender, runtime, is_packed) =
                        (&results, sender.clone(), &runtime, layers.contains(&step));
                    running += 1;
                    scope.spawn(move || {
                        let _runtime = runtime.enter();
                        let outcome = self.run_and_report_step(plan, step, results);
                        let is_packed = is_packed && outcome.is_ok();
                        let _ = sender.send(outcome);
                        if is_packed {
                            // The error is ignored here, because packing the complete image later hits it again and
                            // reports it.
                            let _ = results[step].layer.pack(|| self.check_can_write());
                            self.send_finished_layers(plan, results);
                        }
                    });
                }
                if running == 0 {
                    return Ok(());
                }
                running -= 1;
                outcomes.recv().expect("a sender is here").inspect_err(|_| self.failure_token.cancel())?;
            }
        })?;
        Ok(results)
    }

    fn run_and_report_step(
        &self,
        plan: &Plan,
        index: usize,
        results: &StepResults,
    ) -> Result<(), BuildError> {
        let (step, number) = (&plan.steps[index], index + 1);
        let total = plan.steps.len();
        self.send_event(BuildEvent::Started {
            step: number,
            total,
            line: step.line,
            name: step.name.clone(),
        })?;
        // The scheduler waits for this step's result, so a panic must become an error.
        let finished = catch_unwind(AssertUnwindSafe(|| self.run_step(number, step, results)));
        // After a cancellation, report the cancellation instead of the error that it caused.
        self.check_cancelled().map_err(|_| BuildError::Cancelled)?;
        let finished = finished.unwrap_or_else(|_| {
            Err("internal error: the build step crashed; see the swarmd log on the build node".into())
        });
        let finished = finished.map_err(|StepError { reason, output, exit }| BuildError::Step {
            line: step.line,
            step: step.name.clone(),
            reason,
            output: output.into(),
            exit,
        })?;
        self.send_event(BuildEvent::Done { step: number })?;
        results.0[index].get_or_init(|| finished);
        Ok(())
    }
}
