//! Integration tests of the scheduler. The scenarios for whole clusters are in `tests/sim`.

mod scheduler;
