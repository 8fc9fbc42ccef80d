//! Validates the URL and bucket name of an S3-compatible object store. Both end up in logs and
//! process listings, so we reject anything that could contain credentials.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

/// How the path of a file or folder in an object store begins.
pub const STORE_SCHEME: &str = "s3://";

/// Whether `path` is an `s3://` URL rather than a file system path.
pub fn is_in_object_store(path: &Path) -> bool {
    path.to_str()
        .is_some_and(|path| path.starts_with(STORE_SCHEME))
}

/// The URL of an object store: `http[s]://HOST[:PORT][/PATH]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreEndpoint {
    scheme: &'static str,
    host: String,
    path: String,
}

impl StoreEndpoint {
    /// Returns the URL's scheme, host and port, without the path.
    pub fn origin(&self) -> String {
        format!("{}://{}", self.scheme, self.host)
    }

    /// Returns the host, including the port if the URL has one.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the path prefix that precedes the bucket name, without a trailing slash. It is
    /// usually empty.
    pub fn path(&self) -> &str {
        &self.path
    }
}

/// Why a string is not a valid object store URL.
///
/// The message has no subject, so the caller should prefix it with one, such as the key's name. It
/// never quotes the string, which might contain a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreEndpointError {
    /// The string is not an HTTP or HTTPS URL.
    #[error("is not a URL such as \"https://HOST:PORT\"")]
    Malformed,
    /// The URL has a user name or a query, either of which could carry credentials.
    #[error(
        "must not have a user or a query: put credentials into $AWS_ACCESS_KEY_ID and \
         $AWS_SECRET_ACCESS_KEY"
    )]
    Credentials,
}

impl FromStr for StoreEndpoint {
    type Err = StoreEndpointError;

    fn from_str(text: &str) -> Result<StoreEndpoint, StoreEndpointError> {
        if text.contains(['@', '?']) {
            return Err(StoreEndpointError::Credentials);
        }
        let (scheme, rest) = text
            .split_once("://")
            .ok_or(StoreEndpointError::Malformed)?;
        let scheme = ["http", "https"]
            .into_iter()
            .find(|known| known.eq_ignore_ascii_case(scheme))
            .ok_or(StoreEndpointError::Malformed)?;
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let port = host
            .rsplit(']')
            .next()
            .and_then(|end| end.split_once(':'))
            .map(|(_, port)| port);
        let has_valid_port = port.is_none_or(|port| port.parse::<u16>().is_ok());
        if host.is_empty()
            || !has_valid_port
            || !is_plain(host, ".-_:[]")
            || !is_plain(path, ".-_~/")
        {
            return Err(StoreEndpointError::Malformed);
        }
        Ok(StoreEndpoint {
            scheme,
            host: host.to_owned(),
            path: path.trim_end_matches('/').to_owned(),
        })
    }
}

impl fmt::Display for StoreEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.origin(), self.path)
    }
}

/// Whether `name` is a valid bucket name.
pub fn is_bucket_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric()) && is_plain(name, ".-_")
}

/// Whether `text` contains only ASCII letters, digits and characters from `others`.
pub(crate) fn is_plain(text: &str, others: &str) -> bool {
    text.chars()
        .all(|character| character.is_ascii_alphanumeric() || others.contains(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_url_without_credentials() {
        for good in [
            "https://s3.example.org",
            "http://[::1]:9000",
            "http://10.0.0.1:9000/s3",
        ] {
            assert_eq!(
                format!("{good}/")
                    .parse::<StoreEndpoint>()
                    .unwrap()
                    .to_string(),
                good
            );
        }
        for bad in [
            "host",
            "ftp://host",
            "https://",
            "https://a b",
            "http://id:key@host",
            "http://id:key",
            "http://h?key",
        ] {
            assert!(bad.parse::<StoreEndpoint>().is_err(), "{bad}");
        }
    }
}
