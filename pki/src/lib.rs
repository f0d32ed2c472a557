//! Authentication for managers and agents: the cluster's certificate authority, join tokens, node credentials and TLS
//! connections.
//!
//! This crate does no authorization. It only identifies the [`Caller`], and trusts only certificates from the cluster's
//! own root. It uses ECDSA P-256 keys, TLS 1.3 and the ring provider.
#![deny(unsafe_code)]

#[macro_use]
mod signatures;

mod accept;
mod authority;
mod caller;
mod clock_skew;
mod coalesced_writes;
mod credentials;
mod dial;
mod expired_callers;
pub mod host_certificate;
mod identity;
mod join;
pub mod link;
mod manager_address;
mod operator;
mod peers;
mod revocation;
mod tcp_info;
mod tls;
mod token;
mod watched_stream;

pub use accept::{
    Connections, HANDSHAKE_TIMEOUT, LocalConnections, TlsConnections, accept_local, accept_tls,
};
pub use authority::{Authority, AuthorityError, FormerMemberError, SigningRequest, verify_former_member};
pub use caller::{Caller, Connection};
pub use coalesced_writes::CoalescedStream;
pub use credentials::{Credentials, CredentialsError, NodeKey, replace_key_file};
pub use dial::{CONNECT_TIMEOUT, DialError, Dialler, connect_timeout};
pub use identity::{IdentityError, NodeIdentity};
pub use join::{
    IssueResponseError, JoinError, JoinRequest, Membership, join, observed_address, rejoin, renew,
};
pub use manager_address::{ManagerAddressError, manager_addresses, port_of, with_port};
pub use operator::{
    AccessToken, OperatorCredentials, OperatorDialler, OperatorIdentity, OperatorToken,
    ParseAccessTokenError, ParseOperatorTokenError, RegisterError, Registration, Unreachable, exchange_token,
    fetch_roots_and_managers, operator_tls_config, register_operator, renew_operator,
};
pub use peers::{PeerStream, PeerTls};
pub use revocation::RevocationList;
pub use tls::{TlsError, client_config, reporting_server_config, server_config};
pub use token::{JoinSecret, JoinToken, ParseTokenError, RootDigest};
pub use watched_stream::{PING_INTERVAL, PING_TIMEOUT, WatchedStream, slow_link_reports, was_link_slow};
