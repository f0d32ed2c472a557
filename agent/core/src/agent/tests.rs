//! Scenarios as text: lines that begin with `>` are events, the lines after each are the effects that it had.

mod departure;
mod health;
mod managers;
mod random;
mod restarts;
mod scenarios;
mod script;
mod volumes;
mod without_manager;
