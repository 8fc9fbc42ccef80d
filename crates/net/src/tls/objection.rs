//! Translates rustls errors into messages that tell an operator what is wrong and how to fix it.

use std::io;

use mcomp_wire::Status;
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error};

use super::CertificateProblem;

/// Returns a status code and an explanation for a TLS error, or `None` for any other error. The
/// status is [`Status::Denied`] if one side rejected the other's certificate, and
/// [`Status::Malformed`] for a protocol error.
pub(crate) fn objection(error: &io::Error) -> Option<(Status, String)> {
    let error = error.get_ref()?.downcast_ref::<Error>()?;
    Some(match error {
        Error::InvalidCertificate(reason) => (
            Status::Denied,
            format!("its certificate {}", explain(reason)),
        ),
        Error::NoCertificatesPresented => (Status::Denied, "it has sent no certificate".into()),
        Error::AlertReceived(alert) if is_about_own_certificate(*alert) => (
            Status::Denied,
            format!(
                "it rejects the certificate of this side ({alert:?}): security.tls_cert must be \
                 valid, and come from an authority in security.tls_ca of the other side"
            ),
        ),
        error => (
            Status::Malformed,
            format!("the TLS handshake failed: {error}"),
        ),
    })
}

/// If `error` means that we rejected the peer's certificate, returns what is wrong with that
/// certificate.
pub(crate) fn problem_of_peer(error: &io::Error) -> Option<CertificateProblem> {
    match error.get_ref()?.downcast_ref::<Error>()? {
        Error::InvalidCertificate(reason) => Some(explain(reason)),
        _ => None,
    }
}

/// Explains why rustls rejected a certificate, and how to fix it.
pub(super) fn explain(reason: &CertificateError) -> CertificateProblem {
    use CertificateError as Reason;
    match reason {
        // Two authorities can have the same name. A certificate from the wrong one then fails with
        // a bad signature instead of an unknown issuer.
        Reason::UnknownIssuer | Reason::BadSignature => CertificateProblem::Authority(
            "does not come from an authority in security.tls_ca: use one that does, or add its \
             authority"
                .into(),
        ),
        Reason::NotValidForNameContext {
            expected,
            presented,
        } => CertificateProblem::Unfit(format!(
            "is for {}, but its address in mcomp.cfg has the host {}: issue one with that \
             subjectAltName",
            if presented.is_empty() {
                "no host".into()
            } else {
                names(presented)
            },
            expected.to_str(),
        )),
        Reason::ExpiredContext { time, not_after } => CertificateProblem::Time(format!(
            "expired {} ago: issue a new one, or correct the clock if it is wrong",
            span(*not_after, *time)
        )),
        Reason::NotValidYetContext { time, not_before } => CertificateProblem::Time(format!(
            "is not valid for another {}: correct the clock if it is wrong",
            span(*time, *not_before)
        )),
        Reason::InvalidPurpose | Reason::InvalidPurposeContext { .. } => CertificateProblem::Unfit(
            "is for another purpose: issue one whose extendedKeyUsage has serverAuth and \
             clientAuth"
                .into(),
        ),
        reason => CertificateProblem::Unfit(format!("is not valid: {reason}")),
    }
}

/// Formats a certificate's host names as a comma-separated list. rustls reports each name like
/// `DnsName("a.example")`, so we strip the wrapper.
fn names(presented: &[String]) -> String {
    let name = |text: &String| {
        let inner = text
            .split_once('(')
            .map_or(text.as_str(), |(_, inner)| inner.trim_end_matches(')'));
        inner.trim_matches('"').to_owned()
    };
    presented.iter().map(name).collect::<Vec<_>>().join(", ")
}

/// Formats the time between `from` and `to` in a readable unit, such as "3 hours".
fn span(from: UnixTime, to: UnixTime) -> String {
    let (count, unit) = match to.as_secs().saturating_sub(from.as_secs()) {
        seconds @ 0..120 => (seconds, "seconds"),
        seconds @ 120..7_200 => (seconds / 60, "minutes"),
        seconds @ 7_200..172_800 => (seconds / 3_600, "hours"),
        seconds => (seconds / 86_400, "days"),
    };
    format!("{count} {unit}")
}

fn is_about_own_certificate(alert: AlertDescription) -> bool {
    use AlertDescription as Alert;
    matches!(
        alert,
        Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::AccessDenied
            | Alert::DecryptError
            | Alert::CertificateRequired
    )
}
