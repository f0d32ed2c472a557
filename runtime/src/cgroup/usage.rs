//! The resource usage of a container.

/// What a container uses now, with all of its processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Without page cache that the kernel would drop first.
    pub memory_bytes: u64,
    /// CPU time since the start.
    pub cpu_nanos: u64,
    /// Processes and threads.
    pub pids: u64,
    /// Most memory that it may use; `None`: all that there is.
    pub memory_limit_bytes: Option<u64>,
    /// From disks and to them, since the start; 0 where the kernel does not count it.
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Over its network, since the start. With the host's network, the host's.
    pub received_bytes: u64,
    pub sent_bytes: u64,
}
