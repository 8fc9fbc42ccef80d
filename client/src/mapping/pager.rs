//! Names and starts the pagers through which a program maps the memory of other machines. A pager
//! is a process that caches remote blocks and serves the program's page faults.
//!
//! An operator can start a long-running *service pager* for all programs of one user. If there is
//! none, each *job* (a group of processes with the same user, control groups and namespaces) gets
//! its own pager. That pager runs under the job's resource limits and is killed along with the job,
//! so one job can't harm another.
//!
//! A pager's socket name depends on the cluster's unique ID, and not on the servers' current
//! addresses. So a program finds the same pager after servers have moved. It also never finds the
//! pager of an earlier cluster with the same name, which can keep running for a day while it
//! tries to deliver dirty pages.

mod job;
mod request;
mod start;

use mcomp_wire::control;

use crate::{Cluster, Error};

pub use request::PagerRequest;
pub(crate) use start::PagerStart;

/// The socket names under which a program looks for a pager. It tries `service` first, then `job`.
pub(crate) struct PagerNames {
    /// The socket name of the long-running pager that an operator can start for all of a user's
    /// programs.
    pub(crate) service: String,
    /// The socket name of the pager that is started on demand, and shared only by processes with
    /// the same user, cgroups and namespaces as ours, such as those of one batch job or container.
    pub(crate) job: String,
}

impl Cluster {
    pub(crate) fn pager_names(&self) -> Result<PagerNames, Error> {
        let cluster_id = self.cluster_id()?;
        let service = self.pager_name(cluster_id);
        let job = format!("{service}.{}", job::id(self.list().options(), cluster_id));
        Ok(PagerNames { service, job })
    }

    /// The name depends on `encrypt`, so that a program that requires encryption never sends its
    /// data through another program's unencrypted pager.
    pub(crate) fn pager_name(&self, cluster_id: Option<u64>) -> String {
        let options = self.list().options();
        let identity = (cluster_id, self.k(), &options.pager, options.encrypt);
        let checksum = crc32fast::hash(&control::encode(&identity));
        format!("{}.{checksum:08x}", options.cluster)
    }
}
