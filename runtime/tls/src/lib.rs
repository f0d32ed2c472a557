//! The one provider of cryptography for all TLS connections.
#![forbid(unsafe_code)]

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns ring's provider. It has no post-quantum key exchange.
#[expect(deprecated, reason = "see docs/internals/adr/0003-build-without-system-packages.md")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Makes [`provider`] the default of the process, which reqwest needs before it builds a client.
pub fn install_provider() {
    // This fails only if the provider is already installed.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}
