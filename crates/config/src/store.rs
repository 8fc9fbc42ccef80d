//! Names of an object store: its URL, and its buckets. They reach logs and process lists, so they
//! can hold no credentials.

use std::fmt;
use std::str::FromStr;

/// Address of an object store: `https://HOST[:PORT][/PATH]`, or the same with `http`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreEndpoint {
    scheme: &'static str,
    host: String,
    path: String,
}

impl StoreEndpoint {
    /// The URL without its path.
    pub fn origin(&self) -> String {
        format!("{}://{}", self.scheme, self.host)
    }

    /// The host, with the port if the URL has one.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The path before the buckets, without a slash at its end. It is usually empty.
    pub fn path(&self) -> &str {
        &self.path
    }
}

impl FromStr for StoreEndpoint {
    /// The end of a sentence about the text. It does not repeat the text, which may have a
    /// password.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<StoreEndpoint, &'static str> {
        const NO_URL: &str = "is not a URL such as \"https://HOST:PORT\"";
        if text.contains(['@', '?']) {
            return Err("must not have a user or a query: put credentials into \
                        $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY");
        }
        let (scheme, rest) = text.split_once("://").ok_or(NO_URL)?;
        let scheme = ["http", "https"]
            .into_iter()
            .find(|known| known.eq_ignore_ascii_case(scheme))
            .ok_or(NO_URL)?;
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
            return Err(NO_URL);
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

/// Whether a bucket can have this name.
pub fn is_bucket_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric()) && is_plain(name, ".-_")
}

/// Whether a text has only letters, digits and the characters of `others`.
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
