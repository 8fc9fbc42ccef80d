//! Reports how much of userfaultfd this user's programs can use for mapping memory. The cluster
//! works at every level, so a lower level isn't a warning. Pages of the wrong size and missing file
//! locks are, because they rule out all mappings.

use mcomp_client::{MapError, UserfaultLevel, available_userfault};

use super::environment::Environment;
use super::findings::{Finding, as_root};

const MAPPING: &str = "mapping";

pub(super) fn check(_: &Environment) -> Vec<Finding> {
    vec![match available_userfault() {
        Ok(UserfaultLevel::Full) => Finding::ok(
            MAPPING,
            "userfault",
            "full: mapped memory works like any other",
        ),
        Ok(_) => {
            let remedy = as_root(format_args!(
                "setfacl -m u:{}:rw /dev/userfaultfd",
                mcomp_net::own_user()
            ));
            let what = format!(
                "user_code: system calls on mapped memory may fail; `{remedy}` gives the full \
                 userfault level"
            );
            Finding::ok(MAPPING, "userfault", what)
        }
        Err(MapError::PageSize { bytes }) => Finding::warn(
            MAPPING,
            "page size",
            format!("mappings and `mcomp run` refuse this machine's pages of {bytes} bytes"),
            "boot a kernel with 4 KiB pages if programs here have to map memory",
        ),
        Err(_) if !mcomp_shm::has_mapping_locks() => Finding::warn(
            MAPPING,
            "file locks",
            "mappings need open file description locks, which this system lacks",
            "use a newer sandbox if programs here have to map memory",
        ),
        Err(error) if error.is_no_userfault() => {
            let what = format!(
                "plain: only on a server's machine, and snapshots of mapped memory are not exact; \
                 {error}"
            );
            Finding::ok(MAPPING, "userfault", what)
        }
        Err(error) => Finding::skipped(MAPPING, "userfault", error),
    }]
}
