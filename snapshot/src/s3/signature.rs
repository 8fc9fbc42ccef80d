//! Signs requests with AWS Signature Version 4. The signature goes in the `authorization` header,
//! because in the URL it would end up in proxy logs.
//!
//! The credentials come from `$AWS_ACCESS_KEY_ID`, `$AWS_SECRET_ACCESS_KEY` and
//! `$AWS_SESSION_TOKEN`.

use std::collections::BTreeMap;
use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest, Sha256};

use super::variables::variable;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The characters that must be percent-encoded in a query value and in a path, respectively.
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');
const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');

/// Whether this process has object store credentials. Without them, we send requests anonymously.
pub fn has_store_credentials() -> bool {
    Credentials::of_process().is_some()
}

/// An AWS access key. Its `Debug` output omits all fields, so that it can't leak into logs.
pub(super) struct Credentials {
    id: String,
    secret: String,
    token: Option<String>,
}

/// A request's method, URL and headers, in the canonical form that we both sign and send.
#[derive(Clone)]
pub(super) struct RequestHead {
    pub(super) method: String,
    pub(super) path: String,
    pub(super) query: String,
    /// The headers, with lowercase names. All of them are signed.
    pub(super) headers: BTreeMap<&'static str, String>,
}

impl RequestHead {
    /// Builds the canonical request. The hash of `body` goes into a header, so that the signature
    /// covers the body too.
    pub(super) fn new(
        method: &str,
        host: &str,
        path: &str,
        query: &[(&str, &str)],
        body: &[u8],
    ) -> RequestHead {
        let encode = |(name, value): &(&str, &str)| {
            format!("{name}={}", utf8_percent_encode(value, IN_QUERY))
        };
        let mut query = query.to_vec();
        query.sort_unstable();
        RequestHead {
            method: method.to_owned(),
            path: utf8_percent_encode(path, IN_PATH).to_string(),
            query: query.iter().map(encode).collect::<Vec<_>>().join("&"),
            headers: [
                ("host", host.to_owned()),
                ("x-amz-content-sha256", hex(&Sha256::digest(body))),
            ]
            .into(),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    pub(super) fn of_process() -> Option<Credentials> {
        let id = variable("AWS_ACCESS_KEY_ID")?;
        let secret = variable("AWS_SECRET_ACCESS_KEY")?;
        Some(Credentials {
            id,
            secret,
            token: variable("AWS_SESSION_TOKEN"),
        })
    }

    /// Signs a request by adding headers for the current time, the session token (if any) and the
    /// signature.
    pub(super) fn sign(&self, head: &mut RequestHead, region: &str, now: Timestamp) {
        let time = now.strftime("%Y%m%dT%H%M%SZ").to_string();
        head.headers.insert("x-amz-date", time.clone());
        head.headers.extend(
            self.token
                .clone()
                .map(|token| ("x-amz-security-token", token)),
        );

        let RequestHead {
            method,
            path,
            query,
            headers,
        } = head;
        let names = headers.keys().copied().collect::<Vec<_>>().join(";");
        let lines: String = headers
            .iter()
            .map(|(name, value)| format!("{name}:{value}\n"))
            .collect();
        let request = format!(
            "{method}\n{path}\n{query}\n{lines}\n{names}\n{}",
            headers["x-amz-content-sha256"]
        );

        let scope = [&time[..8], region, "s3", "aws4_request"];
        let key = scope
            .iter()
            .fold(format!("AWS4{}", self.secret).into_bytes(), |key, part| {
                hmac(&key, part)
            });
        let scope = scope.join("/");
        let signed = format!(
            "{ALGORITHM}\n{time}\n{scope}\n{}",
            hex(&Sha256::digest(request))
        );
        let signature = hex(&hmac(&key, &signed));
        let value = format!(
            "{ALGORITHM} Credential={}/{scope}, SignedHeaders={names}, Signature={signature}",
            self.id
        );
        headers.insert("authorization", value);
    }
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("a key may have any length");
    mac.chain_update(text).finalize().into_bytes().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are those of the examples in the reference of S3.
    #[test]
    fn signatures_are_those_of_the_reference() {
        let secret = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned();
        let credentials = Credentials {
            id: "id".to_owned(),
            secret,
            token: None,
        };
        let host = "examplebucket.s3.amazonaws.com";
        let mut get = RequestHead::new("GET", host, "/test.txt", &[], b"");
        get.headers.insert("range", "bytes=0-9".to_owned());
        let list = RequestHead::new("GET", host, "/", &[("prefix", "J"), ("max-keys", "2")], b"");
        for (mut head, signature) in [
            (
                get,
                "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
            ),
            (
                list,
                "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
            ),
        ] {
            credentials.sign(
                &mut head,
                "us-east-1",
                "2013-05-24T00:00:00Z".parse().unwrap(),
            );
            assert_eq!(
                head.headers["authorization"].rsplit('=').next(),
                Some(signature)
            );
        }
    }
}
