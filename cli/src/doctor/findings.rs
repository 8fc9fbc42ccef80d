//! The results of the doctor's checks, and their formatting as text and JSON.

use std::fmt::Display;
use std::path::Path;

use mcomp_wire::printable;
use rustix::process::geteuid;
use serde::Serialize;

use crate::output::{count, shell_quoted};

/// The reason that we give for skipping a check that only applies to machines with servers.
pub(super) const NO_LOCAL_SERVER: &str =
    "no server of mcomp.cfg belongs to this machine and to this user";

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    /// No problem.
    Ok,
    /// Something might fail.
    Warn,
    /// Something will fail.
    Fail,
    /// The check doesn't apply here, or couldn't be run.
    Skipped,
}

impl Level {
    /// Returns the level's name, as it appears in both text and JSON output.
    fn name(self) -> &'static str {
        match self {
            Level::Ok => "ok",
            Level::Warn => "warn",
            Level::Fail => "fail",
            Level::Skipped => "skipped",
        }
    }
}

/// The result of one check for one subject, such as a file or a process.
///
/// - Scripts read findings as JSON, so the field names and the values of `check` must not change.
/// - `fix` is set if and only if the level is [`Level::Warn`] or [`Level::Fail`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// The name of the check, such as "shm".
    pub(super) check: &'static str,
    pub(super) level: Level,
    /// The file, process or limit that was checked.
    pub(super) subject: String,
    /// A description of what we found, including the relevant values.
    pub(super) what: String,
    /// A command or an edit that solves the problem.
    pub(super) fix: Option<String>,
}

impl Finding {
    /// Reports that the check found no problem.
    pub(super) fn ok(check: &'static str, subject: impl Display, what: impl Display) -> Finding {
        Finding::new(check, Level::Ok, subject, what, None)
    }

    /// Reports that the check was skipped, for the reason given in `what`.
    pub(super) fn skipped(
        check: &'static str,
        subject: impl Display,
        what: impl Display,
    ) -> Finding {
        Finding::new(check, Level::Skipped, subject, what, None)
    }

    /// Reports that something might fail unless the user applies `fix`.
    pub(super) fn warn(
        check: &'static str,
        subject: impl Display,
        what: impl Display,
        fix: impl Display,
    ) -> Finding {
        Finding::new(check, Level::Warn, subject, what, Some(fix.to_string()))
    }

    /// Reports that something will fail unless the user applies `fix`.
    pub(super) fn fail(
        check: &'static str,
        subject: impl Display,
        what: impl Display,
        fix: impl Display,
    ) -> Finding {
        Finding::new(check, Level::Fail, subject, what, Some(fix.to_string()))
    }

    fn new(
        check: &'static str,
        level: Level,
        subject: impl Display,
        what: impl Display,
        fix: Option<String>,
    ) -> Finding {
        Finding {
            check,
            level,
            subject: subject.to_string(),
            what: what.to_string(),
            fix,
        }
    }
}

/// Prefixes a suggested command with `sudo`, unless we are already running as root.
pub(super) fn as_root(command: impl Display) -> String {
    if geteuid().is_root() {
        command.to_string()
    } else {
        format!("sudo {command}")
    }
}

/// Returns a shell command that writes `value`, as root, to a kernel control file such as a cgroup
/// limit.
pub(super) fn set_kernel_file(file: &Path, value: u64) -> String {
    format!(
        "echo {value} | {}",
        as_root(format_args!("tee {}", shell_quoted(file)))
    )
}

/// The findings of all checks.
#[derive(Debug, Serialize)]
pub(super) struct DoctorReport {
    /// Whether none of the findings is a failure.
    ok: bool,
    findings: Vec<Finding>,
}

impl DoctorReport {
    pub(super) fn new(findings: Vec<Finding>) -> DoctorReport {
        DoctorReport {
            ok: findings.iter().all(|finding| finding.level != Level::Fail),
            findings,
        }
    }

    pub(super) fn is_ok(&self) -> bool {
        self.ok
    }

    /// Formats each finding as a line, with its fix on the line below, and ends with a summary. If
    /// `only_problems` is set, only warnings and failures are listed.
    pub(super) fn text(&self, only_problems: bool) -> String {
        let width = |of: fn(&Finding) -> &'static str| {
            self.findings
                .iter()
                .map(|one| of(one).len())
                .max()
                .unwrap_or(0)
        };
        let level_width = width(|one| one.level.name());
        let check_width = width(|one| one.check);
        let mut text = String::new();
        for finding in self
            .findings
            .iter()
            .filter(|finding| !only_problems || finding.fix.is_some())
        {
            let Finding {
                check,
                level,
                subject,
                what,
                fix,
            } = finding;
            let level = level.name();
            text += &printable::line(&format!(
                "{level:level_width$}  {check:check_width$}  {subject}: {what}"
            ));
            text.push('\n');
            if let Some(fix) = fix {
                text += &printable::line(&format!("{:level_width$}  fix: {fix}", ""));
                text.push('\n');
            }
        }
        text + &self.summary()
    }

    fn summary(&self) -> String {
        let number = |level| {
            self.findings
                .iter()
                .filter(|finding| finding.level == level)
                .count()
        };
        let result = match number(Level::Fail) {
            0 => "no check failed".to_owned(),
            failures => format!("{} will fail", count(failures, "thing")),
        };
        let warnings = count(number(Level::Warn), "warning");
        format!(
            "{result}: {warnings}, {} ok, {} skipped",
            number(Level::Ok),
            number(Level::Skipped)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> DoctorReport {
        DoctorReport::new(vec![
            Finding::ok("shm", "/dev/shm", "8 GiB free"),
            Finding::warn("clock", "a\x1b[2J", "it is wrong", "date -s now"),
            Finding::skipped("reach", "other machines", "there are none"),
        ])
    }

    #[test]
    fn text_has_fixes_and_a_summary() {
        let text = "\
ok       shm    /dev/shm: 8 GiB free
warn     clock  a\\u{1b}[2J: it is wrong
         fix: date -s now
skipped  reach  other machines: there are none
no check failed: 1 warning, 1 ok, 1 skipped";
        assert_eq!(report().text(false), text);
        assert_eq!(
            report().text(true).lines().count(),
            3,
            "the problem, its fix, and the summary"
        );
    }

    #[test]
    fn one_failure_makes_the_report_fail() {
        let mut findings = report().findings;
        assert!(report().is_ok());
        findings.push(Finding::fail("address", "server 0", "in use", "kill 7"));
        let report = DoctorReport::new(findings);
        assert!(!report.is_ok());
        assert!(
            report
                .text(true)
                .ends_with("\n1 thing will fail: 1 warning, 1 ok, 1 skipped")
        );
    }

    #[test]
    fn json_has_the_same_fields_in_every_finding() {
        let json = serde_json::to_value(report()).unwrap();
        assert_eq!(json["ok"], true);
        for (finding, fix) in
            json["findings"]
                .as_array()
                .unwrap()
                .iter()
                .zip([None, Some("date -s now"), None])
        {
            let names: Vec<&String> = finding.as_object().unwrap().keys().collect();
            assert_eq!(names.len(), 5, "{names:?}");
            assert_eq!(finding["fix"].as_str(), fix);
        }
    }
}
