//! The order of TLS cipher suites. Without AES instructions, as on a Raspberry Pi 4, ChaCha20 is several times faster.

use rustls::CipherSuite;
use rustls::crypto::CryptoProvider;

const CHACHA20: [CipherSuite; 3] = [
    CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
    CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

/// Whether this processor lacks AES instructions. A server then uses its own order of suites, and otherwise the client's.
pub fn prefers_chacha20() -> bool {
    #[cfg(target_arch = "x86_64")]
    let has_aes = std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    let has_aes = std::arch::is_aarch64_feature_detected!("aes");
    !has_aes
}

/// ring's algorithms, with the suites that are fastest on this processor first.
pub fn crypto_provider() -> CryptoProvider {
    #[expect(
        deprecated,
        reason = "only aws-lc has post-quantum key exchange, and deny.toml says why that is not used"
    )]
    let provider = rustls::crypto::ring::default_provider();
    if prefers_chacha20() { with_chacha20_first(provider) } else { provider }
}

fn with_chacha20_first(provider: CryptoProvider) -> CryptoProvider {
    let (chacha20, aes): (Vec<_>, Vec<_>) =
        provider.cipher_suites.iter().copied().partition(|suite| CHACHA20.contains(&suite.suite()));
    CryptoProvider { cipher_suites: [chacha20, aes].concat(), ..provider }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chacha20_comes_first_and_aes_stays() {
        let usual = crypto_provider();
        let suites: Vec<_> =
            with_chacha20_first(usual.clone()).cipher_suites.iter().map(|one| one.suite()).collect();
        assert_eq!(suites[..3], CHACHA20);
        assert_eq!(suites.len(), usual.cipher_suites.len());
    }
}
