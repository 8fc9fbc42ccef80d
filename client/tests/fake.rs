//! Clients of a fake server. The server is in tests/support, which does not know the client.

use std::time::Duration;

use mcomp_client::{Cluster, Options, Space};
pub(crate) use mcomp_test_support::fake::{Act, FakeServer};

/// A server that is a cluster by itself.
pub(crate) trait Connect {
    fn options(&self) -> Options;

    fn client(&self) -> Cluster {
        Cluster::with_options(self.options()).unwrap()
    }
}

impl Connect for FakeServer {
    fn options(&self) -> Options {
        let space = Space::new(self.state.k, 1).unwrap();
        let mut options = Options::new("fake", space, [self.state.address.clone()]);
        options.timeout = Duration::from_millis(1500);
        options.unix = false;
        options
    }
}
