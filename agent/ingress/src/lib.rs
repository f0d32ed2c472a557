//! The HTTP and HTTPS proxy that serves routes.
#![forbid(unsafe_code)]

pub mod protocol;
