//! The one provider of cryptography for all TLS connections.
#![forbid(unsafe_code)]

use std::sync::Arc;

use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{CryptoProvider, SupportedKxGroup};

/// The key exchange groups, fastest first. A handshake with P-384 takes four times as long as one with X25519.
pub static KEY_EXCHANGE_GROUPS: [&dyn SupportedKxGroup; 3] = [X25519, SECP256R1, SECP384R1];

/// Returns ring's provider. It has no post-quantum key exchange.
pub fn provider() -> Arc<CryptoProvider> {
    provider_with_groups(&KEY_EXCHANGE_GROUPS)
}

/// Servers need this, because rustls makes a client repeat its hello with the strongest group that both support.
#[expect(deprecated, reason = "see docs/internals/adr/0003-build-without-system-packages.md")]
pub fn provider_with_groups(groups: &[&'static dyn SupportedKxGroup]) -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: groups.to_vec(), ..rustls::crypto::ring::default_provider() })
}

/// Makes [`provider`] the default of the process, which reqwest needs before it builds a client.
pub fn install_provider() {
    // This fails only if the provider is already installed.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}
