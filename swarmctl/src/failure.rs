//! The error that a failed command prints: what failed, why, and the next command to run.

use std::fmt;
use std::process::ExitCode;

use swarm_pki::{JoinError, RegisterError, Unreachable};

/// The exit codes, which are part of the stable interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCode {
    Failed = 1,
    Timeout = 3,
    RolledBack = 4,
    NotAllowed = 5,
    Unreachable = 6,
    /// The manager is locked until `cluster unlock`.
    Locked = 7,
    Usage = 64,
    /// The reader of stdout has gone. This is the shell's exit code for SIGPIPE, and no message is printed.
    BrokenPipe = 141,
}

#[derive(Debug, Clone)]
pub struct Failure {
    pub code: FailureCode,
    message: String,
    cause: Option<String>,
    hint: Option<String>,
}

pub type Result<T> = std::result::Result<T, Failure>;

impl Failure {
    pub fn new(code: FailureCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), cause: None, hint: None }
    }

    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(FailureCode::Failed, message)
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(FailureCode::Usage, message)
    }

    pub fn unreadable(path: impl fmt::Display, error: impl fmt::Display) -> Self {
        Self::failed(format!("cannot read {path}")).cause(error.to_string())
    }

    pub fn missing_service() -> Self {
        Self::failed("invalid response from the manager: the service is missing")
    }

    /// Builds a failure with one line per manager address and the reason why it was unreachable.
    pub fn unreachable(error: &Unreachable) -> Self {
        let lines: Vec<String> = error.0.iter().map(|(address, why)| format!("{address}  {why}")).collect();
        let failure = Self::new(FailureCode::Unreachable, error.to_string()).cause(lines.join("\n       "));
        if error.0.iter().all(|(_, why)| why.contains("UnknownIssuer")) {
            return failure.hint(
                "the cluster's root CA was rotated, or this is a different cluster; create a new \
                 context with a new token (swarmctl cluster operator-token)",
            );
        }
        failure.hint(
            "check that the managers are running and their ports are reachable; to list their \
             addresses: swarmctl context show",
        )
    }

    pub fn cause(mut self, why: impl Into<String>) -> Self {
        self.cause = Some(why.into());
        self
    }

    pub fn hint(mut self, next: impl Into<String>) -> Self {
        self.hint = Some(next.into());
        self
    }

    /// Prefixes the message with the object that it refers to.
    pub fn with_subject(mut self, message: &str) -> Self {
        self.message = format!("{message}: {}", self.message);
        self
    }

    pub fn reworded(mut self, reword: impl FnOnce(&str) -> String) -> Self {
        self.message = reword(&self.message);
        self
    }

    /// Returns the message and the cause on one line, without the hint.
    pub fn to_one_line(&self) -> String {
        let why = self.cause.as_ref().map_or_else(String::new, |why| format!(": {why}"));
        format!("{}{why}", self.message).split_whitespace().collect::<Vec<_>>().join(" ")
    }

    /// Returns the message, cause and hint as separate lines, for callers with their own layout.
    pub fn lines(&self) -> Vec<String> {
        let why = self.cause.iter().flat_map(|why| why.lines()).map(|line| line.trim().to_owned());
        [self.message.clone()].into_iter().chain(why).chain(self.hint.clone()).collect()
    }

    pub fn has_hint(&self) -> bool {
        self.hint.is_some()
    }

    pub fn is_broken_pipe(&self) -> bool {
        self.code == FailureCode::BrokenPipe
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error: {}", self.message)?;
        if let Some(why) = &self.cause {
            write!(f, "\n  why: {why}")?;
        }
        if let Some(next) = &self.hint {
            write!(f, "\n  next: {next}")?;
        }
        Ok(())
    }
}

/// The gRPC trailer that marks responses from a node whose manager is locked.
const LOCKED_TRAILER: &str = "swarm-locked";

impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        let code = match status.code() {
            _ if status.metadata().contains_key(LOCKED_TRAILER) => FailureCode::Locked,
            tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => FailureCode::NotAllowed,
            tonic::Code::Unavailable => FailureCode::Unreachable,
            tonic::Code::DeadlineExceeded => FailureCode::Timeout,
            _ => FailureCode::Failed,
        };
        let mut cause = std::error::Error::source(&status);
        while let Some(error) = cause {
            if let Some(unreachable) = error.downcast_ref::<Unreachable>() {
                return Self::unreachable(unreachable);
            }
            let text = error.to_string();
            if text.contains("received fatal alert") {
                return Self::new(
                    FailureCode::NotAllowed,
                    "the managers rejected this context's certificate",
                )
                .cause(text)
                .hint("ask an admin for a new token: swarmctl cluster operator-token");
            }
            cause = error.source();
        }
        let message = status.message();
        if message == "transport error" {
            return Self::new(FailureCode::Unreachable, "lost the connection to the manager")
                .cause(
                    "the network may be down, or the manager may be restarting, or may no longer accept this context's \
                     certificate after a root CA rotation",
                )
                .hint(
                    "retry; if the error persists, create a new context with swarmctl cluster \
                     operator-token (on a manager)",
                );
        }
        if message.starts_with("h2 protocol error") {
            return Self::new(FailureCode::Unreachable, "lost the connection to swarmd")
                .cause(
                    "swarmd stopped or is restarting, the network failed, or your access was revoked or has \
                     expired; containers keep running",
                )
                .hint("retry in a few seconds");
        }
        let what = if message.is_empty() {
            format!(
                "the request failed: the manager returned gRPC status {:?} without details",
                status.code()
            )
        } else {
            message.to_owned()
        };
        Self::new(code, what)
    }
}

impl From<&RegisterError> for Failure {
    fn from(error: &RegisterError) -> Self {
        match error {
            RegisterError::Manager(JoinError::Unreachable(tried)) => {
                Self::unreachable(&Unreachable(tried.clone()))
            }
            RegisterError::Manager(JoinError::Rejected { message, code, .. }) => match code {
                tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => {
                    Self::new(FailureCode::NotAllowed, message.clone())
                }
                _ => Self::failed(message.clone()),
            },
            RegisterError::WrongRoot { .. } => {
                Self::new(FailureCode::NotAllowed, "the manager's CA certificate does not match the token")
                    .cause(error.to_string())
                    .hint("ask an admin for a new token: swarmctl cluster operator-token")
            }
            other => {
                let reason = std::error::Error::source(other).map_or_else(String::new, ToString::to_string);
                let failure = Self::failed(other.to_string());
                if reason.is_empty() { failure } else { failure.cause(reason) }
            }
        }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        let is_broken_pipe = error.kind() == std::io::ErrorKind::BrokenPipe;
        Self::new(
            if is_broken_pipe { FailureCode::BrokenPipe } else { FailureCode::Failed },
            error.to_string(),
        )
    }
}

impl From<FailureCode> for ExitCode {
    fn from(code: FailureCode) -> Self {
        Self::from(code as u8)
    }
}
