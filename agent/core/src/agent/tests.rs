//! Scenario tests written as text. A line that starts with `>` is an event, and the lines after it are its effects.

mod bursts;
mod final_notice;
mod health;
mod live_changes;
mod managers;
mod random;
mod restarts;
mod scenarios;
mod script;
mod shutdown;
mod volumes;
mod without_manager;
