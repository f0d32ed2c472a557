//! Repeats a fault or a command at random times. A generator's times and random numbers depend only on the seed and on
//! its own name and rate, never on other generators or on the cluster's state.

use std::time::Duration;

use crate::rng::SimRng;
use crate::world::{SimEvent, World};

pub type Action = fn(&mut World, &mut SimRng);
type BoxedAction = Box<dyn Fn(&mut World, &mut SimRng) + Send>;

pub struct Generator {
    name: &'static str,
    mean_interval: Duration,
    rng: SimRng,
    action: BoxedAction,
}

impl std::fmt::Debug for Generator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl World {
    /// Runs `action` about `count` times per `period`, until the faults end.
    pub fn start_generator(
        &mut self,
        name: &'static str,
        count: u32,
        period: Duration,
        action: impl Fn(&mut Self, &mut SimRng) + Send + 'static,
    ) {
        let Some(mean_interval) = period.checked_div(count) else { return };
        let rng = SimRng::new(self.seed, "generators").substream(name);
        self.schedule_generator(Box::new(Generator { name, mean_interval, rng, action: Box::new(action) }));
    }

    pub fn run_generator(&mut self, mut generator: Box<Generator>) {
        if self.faults_enabled {
            // The number of an action's draws depends on the cluster's state, so each call gets a new stream.
            (generator.action)(self, &mut generator.rng.fork());
            self.schedule_generator(generator);
        }
    }

    fn schedule_generator(&mut self, mut generator: Box<Generator>) {
        let after = generator.rng.delay_with_mean(generator.mean_interval);
        self.schedule(after, SimEvent::Generate(generator));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use swarm_model::Timestamp;

    use super::*;
    use crate::scenario::Scenario;

    const DURATION: Duration = Duration::from_secs(2);

    /// Returns the name, time and first random bytes of each action, with a new generator that has the given rate.
    fn actions(new_count: u32) -> Vec<(&'static str, Timestamp, [u8; 32])> {
        let scenario = Scenario {
            managers: 1,
            workers: 2,
            fault_duration: DURATION,
            fault_interval: DURATION / 10,
            operator_interval: DURATION / 20,
            ..Scenario::scripted()
        };
        let mut world = World::with_scenario(1, scenario, None, false);
        world.form_cluster();
        world.start_workload();
        world.start_generator("new", new_count, DURATION, |world, rng| {
            world.change_stack(rng);
            world.kill_agent(rng.below(3));
        });
        world.start_faults();
        let (end, mut actions) = (world.now + DURATION, Vec::new());
        while let Some(event) = world.next_event(end) {
            if let SimEvent::Generate(generator) = &event {
                actions.push((generator.name, world.now, generator.rng.clone().fork().seed()));
            }
            world.handle_event(event);
        }
        assert_eq!(world.violation, None);
        actions
    }

    #[test]
    fn a_new_generator_changes_neither_the_times_nor_the_draws_of_the_others() {
        let (new, others): (Vec<_>, Vec<_>) = actions(10).into_iter().partition(|it| it.0 == "new");
        assert!(!new.is_empty() && others.len() > 30);
        assert_eq!(others, actions(0));
        let draws: BTreeSet<_> = others.iter().map(|it| it.2).collect();
        assert_eq!(draws.len(), others.len(), "two actions share a stream");
    }
}
