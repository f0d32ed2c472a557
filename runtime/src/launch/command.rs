//! Looks up a command in `PATH` and executes it.

use std::ffi::CString;
use std::path::Path;

use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use crate::failure::Failure;

/// The search path if the environment has no `PATH`. Docker uses the same value.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A command that is ready for `execve`, with all paths and strings computed in advance.
#[derive(Debug)]
pub struct Command {
    command: String,
    search_path: String,
    /// Paths to try, in order.
    candidates: Vec<CString>,
    arguments: Vec<CString>,
    environment: Vec<CString>,
}

impl Command {
    pub fn new(args: &[String], environment: Vec<String>) -> Result<Self, Failure> {
        let command = args[0].clone();
        let search_path = search_path(&environment).to_owned();
        let candidates = candidate_paths(&command, &search_path);
        Ok(Self {
            candidates: c_strings(candidates)?,
            arguments: c_strings(args.to_vec())?,
            environment: c_strings(environment)?,
            command,
            search_path,
        })
    }

    pub fn environment(&self) -> &[CString] {
        &self.environment
    }

    /// Checks that a candidate path is a file that the current user may execute. Only `execve` validates the format.
    pub fn check_executable(&self) -> Result<(), Failure> {
        let found = |candidate: &CString| {
            let path = candidate.to_string_lossy();
            std::fs::metadata(&*path).is_ok_and(|found| found.is_file())
                && accessat(CWD, &**candidate, Access::EXEC_OK, AtFlags::EACCESS) != Err(Errno::ACCESS)
        };
        if self.candidates.iter().any(found) {
            return Ok(());
        }
        match self.candidates.iter().find(|candidate| Path::new(&*candidate.to_string_lossy()).exists()) {
            Some(path) => Err(self.permission_denied(&path.to_string_lossy())),
            None => Err(self.not_found()),
        }
    }

    /// Tries each candidate path as a shell does. Returns only if none can be executed.
    pub fn execute(&self) -> Failure {
        let mut denied = None;
        for candidate in &self.candidates {
            match nix::unistd::execve(candidate, &self.arguments, &self.environment).map_err(to_rustix_errno)
            {
                Err(Errno::NOENT | Errno::NOTDIR) => {
                    let path = candidate.to_string_lossy();
                    if std::fs::symlink_metadata(&*path).is_ok() {
                        return self.not_executable(&format!(
                            "{path} exists, but its interpreter or dynamic loader was not found"
                        ));
                    }
                }
                Err(Errno::ACCESS) => denied = Some(candidate.to_string_lossy().into_owned()),
                Err(
                    error @ (Errno::AGAIN
                    | Errno::NOMEM
                    | Errno::MFILE
                    | Errno::NFILE
                    | Errno::TXTBSY
                    | Errno::IO),
                ) => {
                    return Failure::ExecUnavailable {
                        command: self.command.clone(),
                        reason: describe_exec_error(error),
                    };
                }
                Err(error) => return self.not_executable(&describe_exec_error(error)),
                Ok(never) => match never {},
            }
        }
        match denied {
            Some(path) => self.permission_denied(&path),
            None => self.not_found(),
        }
    }

    fn permission_denied(&self, path: &str) -> Failure {
        self.not_executable(&format!("{path} is a directory or the user lacks execute permission"))
    }

    fn not_executable(&self, reason: &str) -> Failure {
        Failure::NotExecutable { command: self.command.clone(), reason: reason.to_owned() }
    }

    fn not_found(&self) -> Failure {
        let reason = if self.command.contains('/') {
            "does not exist in the image".to_owned()
        } else {
            format!("is not in the image's PATH ({})", self.search_path)
        };
        // The Docker CLI exits with 127 only if the error contains these words.
        let reason = format!("{reason}: no such file or directory");
        Failure::CommandNotFound { command: self.command.clone(), reason }
    }
}

pub fn search_path(environment: &[String]) -> &str {
    environment.iter().rev().find_map(|entry| entry.strip_prefix("PATH=")).unwrap_or(DEFAULT_PATH)
}

/// Returns the paths to try for `command`, in order.
pub fn candidate_paths(command: &str, search_path: &str) -> Vec<String> {
    if command.contains('/') {
        return vec![command.to_owned()];
    }
    let directories = search_path.split(':').filter(|directory| !directory.is_empty());
    directories.map(|directory| format!("{directory}/{command}")).collect()
}

fn to_rustix_errno(error: nix::errno::Errno) -> Errno {
    Errno::from_raw_os_error(error as i32)
}

fn describe_exec_error(error: Errno) -> String {
    match error {
        Errno::NOEXEC => {
            "exec format error: not a binary for this architecture, or a script without a #! line".to_owned()
        }
        other => crate::failure::os_error_text(std::io::Error::from(other)),
    }
}

fn c_strings(strings: Vec<String>) -> Result<Vec<CString>, Failure> {
    strings.into_iter().map(CString::new).collect::<Result<_, _>>().map_err(|error| {
        Failure::setup("pass the arguments and environment variables to the command", &error)
    })
}
