//! Environment variables with which tests change how TLS behaves. They have an effect only with the
//! `mutants` feature, which no release enables.

use rustls::crypto::CipherSuiteCommon;
use rustls::{SupportedCipherSuite, Tls13CipherSuite};

/// Whether to accept any handshake signature. This is a deliberate bug that tests must detect.
pub(super) fn skips_signatures() -> bool {
    variable("MCOMP_MUTANT").is_some_and(|name| name == "no-signature")
}

/// Lowers the number of records after which `suite` changes its keys. The default of 2^24 is more
/// than a test can send.
pub(super) fn limit_records(suite: SupportedCipherSuite) -> SupportedCipherSuite {
    let limit = variable("MCOMP_TEST_RECORDS_PER_KEY").and_then(|text| text.parse().ok());
    let Some(confidentiality_limit) = limit else {
        return suite;
    };
    let suite = suite.tls13().expect("we use only TLS 1.3");
    let common = CipherSuiteCommon {
        confidentiality_limit,
        ..suite.common
    };
    SupportedCipherSuite::Tls13(Box::leak(Box::new(Tls13CipherSuite { common, ..*suite })))
}

fn variable(name: &str) -> Option<String> {
    if cfg!(feature = "mutants") {
        std::env::var(name).ok()
    } else {
        None
    }
}
