//! Prints the demo's results: a line after each step or, with `--json`, a single object at the end.

use std::time::{Duration, Instant};

use anyhow::Context;
use indicatif::BinaryBytes;
use serde_json::{Value, json};

use crate::exit::{CliError, Exit};
use crate::output;

/// Whether this build's speed means anything. Rust can't ask for the optimization level, but only
/// our unoptimized profile has debug assertions.
const IS_OPTIMIZED: bool = !cfg!(debug_assertions);

/// Builds the error for a demo step that got a wrong result, which means that mcomp has a bug.
pub(super) fn check_failed(text: String) -> CliError {
    CliError::new(Exit::BUG, "bug", text)
}

/// Formats the throughput of transferring `bytes` since `began`, if this build is optimized.
pub(super) fn rate(bytes: u64, began: Instant) -> Option<String> {
    let seconds = began.elapsed().as_secs_f64().max(1e-6);
    IS_OPTIMIZED.then(|| format!("{}/s", BinaryBytes((bytes as f64 / seconds) as u64)))
}

/// What a successful demo step reports.
#[derive(Debug)]
pub(super) struct StepResult {
    /// A one-line summary.
    pub(super) text: String,
    /// Additional lines, printed below the summary.
    pub(super) details: Vec<String>,
    /// The step's numbers, as a JSON object for `--json`.
    pub(super) figures: Value,
}

impl StepResult {
    /// Creates a result that has only a summary line.
    pub(super) fn new(text: String, figures: Value) -> StepResult {
        StepResult {
            text,
            details: Vec::new(),
            figures,
        }
    }
}

/// Times the demo's steps and collects their results.
#[derive(Debug)]
pub(super) struct DemoReport {
    json: bool,
    began: Instant,
    steps: Vec<Value>,
}

impl DemoReport {
    pub(super) fn new(json: bool) -> DemoReport {
        DemoReport {
            json,
            began: Instant::now(),
            steps: Vec::new(),
        }
    }

    /// Runs a demo step and prints its result. If it fails, the step's name is added to the error.
    /// Returns the value that the step produced for later steps.
    pub(super) fn step<T>(
        &mut self,
        name: &'static str,
        work: impl FnOnce() -> anyhow::Result<(StepResult, T)>,
    ) -> anyhow::Result<T> {
        let number = self.steps.len() + 1;
        let began = Instant::now();
        let (result, value) =
            work().with_context(|| format!("step {number} of the demo ({name}) failed"))?;
        let took = began.elapsed();
        if !self.json {
            output::line(lines(number, name, &result, took))?;
        }
        self.steps.push(entry(number, name, result.figures, took));
        Ok(value)
    }

    /// Prints the final line after all steps have succeeded, or the whole report with `--json`.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        let took = self.began.elapsed();
        if self.json {
            output::json(
                &json!({ "outcome": "ok", "took_ms": millis(took), "steps": self.steps }),
            )?;
        } else {
            output::line(format_args!(
                "all steps succeeded, in {:.1} s",
                took.as_secs_f64()
            ))?;
            if !IS_OPTIMIZED {
                output::line("this is a debug build; to measure mcomp's speed, run")?;
                output::line("    cargo run --release -- scratch -- target/release/mcomp bench")?;
            }
        }
        Ok(())
    }
}

fn lines(number: usize, name: &str, result: &StepResult, took: Duration) -> String {
    let mut text = format!(
        "✓ {number} {name:<8} {} ({:.2} s)",
        result.text,
        took.as_secs_f64()
    );
    for detail in &result.details {
        text.push_str(&format!("\n             {detail}"));
    }
    text
}

fn entry(number: usize, name: &str, figures: Value, took: Duration) -> Value {
    let mut entry = json!({ "step": number, "name": name, "took_ms": millis(took) });
    if let (Value::Object(entry), Value::Object(figures)) = (&mut entry, figures) {
        entry.extend(figures);
    }
    entry
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::ErrorReport;

    #[test]
    fn step_is_printed_with_details_and_duration() {
        let mut result = StepResult::new("three servers".into(), json!({ "servers": 3 }));
        result.details.push("server 0".into());
        let text = lines(1, "start", &result, Duration::from_millis(120));
        assert_eq!(
            text,
            "✓ 1 start    three servers (0.12 s)\n             server 0"
        );
        let entry = entry(1, "start", result.figures, Duration::from_millis(120));
        assert_eq!(
            entry,
            json!({ "step": 1, "name": "start", "took_ms": 120, "servers": 3 })
        );
    }

    #[test]
    fn failure_names_its_step_and_keeps_its_code() {
        let mut report = DemoReport::new(true);
        let error = report
            .step::<()>("store", || Err(CliError::usage("too large").into()))
            .unwrap_err();
        let report = ErrorReport::of(&error);
        assert_eq!(
            report.message,
            "step 1 of the demo (store) failed: too large"
        );
        assert_eq!(report.exit.code(), 64);
    }
}
