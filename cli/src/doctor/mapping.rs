//! Check of the grade with which this user's programs can map memory. A cluster works with any grade, so a lower one is
//! no warning.

use mcomp_client::{Grade, available_grade};

use super::environment::Environment;
use super::findings::{Finding, as_root};

const MAPPING: &str = "mapping";

pub(super) fn check(_: &Environment) -> Vec<Finding> {
    vec![match available_grade() {
        Ok(Grade::Full) => Finding::ok(MAPPING, "grade", "full: mapped memory works like any other"),
        Ok(_) => {
            let cure = as_root(format_args!("setfacl -m u:{}:rw /dev/userfaultfd", mcomp_net::own_user()));
            let what = format!("user_code: system calls on mapped memory may fail; `{cure}` gives the full grade");
            Finding::ok(MAPPING, "grade", what)
        }
        Err(error) if error.is_no_userfault() => {
            let what =
                format!("plain: only on a server's machine, and snapshots of mapped memory are not exact; {error}");
            Finding::ok(MAPPING, "grade", what)
        }
        Err(error) => Finding::skipped(MAPPING, "grade", error),
    }]
}
