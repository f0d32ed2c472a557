//! The verb of an event. It is stored and sent by name, so the names must not change.

macro_rules! verbs {
    ($($verb:ident = $name:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Verb {
            $($verb,)*
            /// A verb that only another release writes.
            Unknown,
        }

        impl Verb {
            pub fn name(self) -> &'static str {
                match self { $(Self::$verb => $name,)* Self::Unknown => "unknown" }
            }

            pub fn from_name(name: &str) -> Self {
                match name { $($name => Self::$verb,)* _ => Self::Unknown }
            }
        }
    };
}

verbs! {
    Attach = "attach",
    Backup = "backup",
    BackupFailed = "backup failed",
    BuildFailed = "build failed",
    Copy = "copy",
    Create = "create",
    Deploy = "deploy",
    Down = "down",
    Exec = "exec",
    Export = "export",
    ExportFailed = "export failed",
    Finish = "finish",
    Import = "import",
    ImportFailed = "import failed",
    Invite = "invite",
    Join = "join",
    Kill = "kill",
    Leave = "leave",
    Login = "login",
    Move = "move",
    Pause = "pause",
    Place = "place",
    PortForward = "port-forward",
    Progress = "progress",
    Register = "enrol",
    Relocate = "relocate",
    Remove = "remove",
    RemoveCopy = "remove copy",
    RequestFailed = "request failed",
    Restart = "restart",
    Restore = "restore",
    RestoreFailed = "restore failed",
    Return = "return",
    Rollback = "rollback",
    ScheduleBackups = "schedule backups",
    Shutdown = "shutdown",
    Signal = "signal",
    StopTimeout = "stop-timeout",
    Unmount = "unmount",
    Unpause = "unpause",
    Update = "update",
}
