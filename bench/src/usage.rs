//! Processor time and resident memory of processes, from /proc.

use std::fs;
use std::time::Duration;

use anyhow::Context;
use nix::time::ClockId;
use nix::unistd::Pid;

/// Processor time of a process in nanoseconds, including threads that have ended; see
/// `clock_getcpuclockid(3)`.
pub(crate) fn cpu_ns(pid: u32) -> anyhow::Result<u64> {
    let now = ClockId::pid_cpu_clock_id(Pid::from_raw(pid as i32)).and_then(ClockId::now);
    let now = now.with_context(|| {
        format!("cannot read the clock of process {pid}: has the server ended?")
    })?;
    Ok(Duration::from(now).as_nanos() as u64)
}

/// Resident private memory of a process in bytes, without files and shared memory.
pub(crate) fn private_bytes(pid: u32) -> anyhow::Result<u64> {
    field(&format!("/proc/{pid}/status"), "RssAnon:")
}

/// Reads a field in kB from a file in /proc.
pub(crate) fn field(path: &str, name: &str) -> anyhow::Result<u64> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    Ok(value.with_context(|| format!("{path} has no {name}"))? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise the processor time could decrease when client threads end.
    #[test]
    fn threads_that_have_ended_are_counted() {
        let own = || cpu_ns(std::process::id()).unwrap();
        let before = own();
        let worked = std::thread::spawn(move || while own() - before < 5_000_000 {});
        worked.join().unwrap();
        assert!(own() - before >= 5_000_000);
    }
}
