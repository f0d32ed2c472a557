//! State that connects several requests of a client: exec instances, terminal sizes, and readers of a container's output.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bollard_stubs::models::ExecConfig;
use parking_lot::Mutex;
use swarm_proto::v1;
use tokio::sync::{RwLock, watch};
use tokio::time::Instant;

use crate::error::{Error, Result};

const MAX_EXECS: usize = 1_024;
/// How long an exec instance that is not running can be started or inspected.
const EXEC_LIFETIME: Duration = Duration::from_secs(600);

#[derive(Default)]
pub struct Sessions {
    execs: Mutex<BTreeMap<String, Arc<Exec>>>,
    consoles: Mutex<BTreeMap<String, Weak<Console>>>,
}

pub struct Exec {
    pub container_id: String,
    pub task_id: String,
    pub config: ExecConfig,
    pub window_size: watch::Sender<Option<v1::WindowSize>>,
    pub state: Mutex<ExecState>,
}

#[derive(Clone, Copy)]
pub enum ExecState {
    Created {
        at: Instant,
    },
    Running,
    /// The client has detached, so the exit of the command is not observed.
    Detached {
        at: Instant,
    },
    Exited {
        at: Instant,
        code: i32,
    },
}

/// The state that all clients of one container share.
#[derive(Default)]
pub struct Console {
    pub window_size: watch::Sender<Option<v1::WindowSize>>,
    /// Read-locked by clients that still need the output or exit code. Automatic removal takes the write lock.
    pub output_reader_lock: Arc<RwLock<()>>,
    /// Read-locked by log streams. A removal waits briefly for them, because it deletes the logs.
    pub log_reader_lock: Arc<RwLock<()>>,
}

impl Sessions {
    /// Stores an exec instance and returns its ID, which is random so that other callers cannot guess it.
    pub fn add_exec(&self, exec: Exec) -> Result<String> {
        let idle_since = |exec: &Exec| match *exec.state.lock() {
            ExecState::Created { at } | ExecState::Detached { at } | ExecState::Exited { at, .. } => Some(at),
            ExecState::Running => None,
        };
        let mut execs = self.execs.lock();
        execs.retain(|_, exec| idle_since(exec).is_none_or(|at| at.elapsed() < EXEC_LIFETIME));
        if execs.len() >= MAX_EXECS {
            let oldest = execs.iter().filter_map(|(id, exec)| Some((idle_since(exec)?, id.clone()))).min();
            let full =
                || Error::unavailable(format!("the limit of {MAX_EXECS} running exec commands is reached"));
            execs.remove(&oldest.ok_or_else(full)?.1);
        }
        let id = random_hex_id();
        execs.insert(id.clone(), Arc::new(exec));
        Ok(id)
    }

    pub fn exec(&self, id: &str) -> Result<Arc<Exec>> {
        let not_found = || Error::not_found(format!("No such exec instance: {id}"));
        self.execs.lock().get(id).cloned().ok_or_else(not_found)
    }

    pub fn console(&self, container_id: &str) -> Arc<Console> {
        let mut consoles = self.consoles.lock();
        consoles.retain(|_, console| console.strong_count() > 0);
        let console = consoles.get(container_id).and_then(Weak::upgrade).unwrap_or_default();
        consoles.insert(container_id.to_owned(), Arc::downgrade(&console));
        console
    }
}

pub fn random_hex_id() -> String {
    format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>())
}
