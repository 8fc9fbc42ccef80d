//! The status lines that servers and snapshot processes print on stdout, and that `mcomp up`
//! parses. We keep the formatting and the parsing together here, so that the two sides can't drift
//! apart.

use std::fmt;

const REMOVED: &str = "was removed from the cluster";
const MOVED: &str = "was replaced: it has moved to";
const ORPHANED: &str = "ends: its server was removed or has moved";
const SAVING: &str = "takes a final snapshot";

/// The first line that a server prints on stdout. It says that the server is ready, or why it isn't
/// yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadyLine {
    /// The server's ID.
    pub id: u32,
    /// The address on which the server listens.
    pub address: String,
    /// The size of the server's memory, formatted with a unit.
    pub size: String,
    /// Whether the server has created its segment.
    pub segment: SegmentOrigin,
    /// The reason why the server isn't ready yet, or `None` if it is.
    pub problem: Option<String>,
}

/// Whether a starting server created a new segment or took over an existing one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentOrigin {
    /// The memory is new.
    Created,
    /// An earlier process of this server has left the segment.
    TakenOver,
}

/// The line that a server prints before it exits because it was removed from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovedLine {
    /// The server's ID.
    pub id: u32,
}

/// The line that a server prints before it exits because it has moved to another address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MovedLine<'a> {
    /// The server's ID.
    pub id: u32,
    /// The server's new address.
    pub address: &'a str,
}

/// The line that a snapshot process prints before it exits because its server was removed or has
/// moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OrphanedLine {
    /// The server's ID.
    pub id: u32,
}

/// The line that a stopping snapshot process prints when it begins its final snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavingLine {
    /// The server's ID.
    pub id: u32,
}

/// Why a child has exited permanently and shouldn't be restarted, according to the last line that
/// it printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    Removed,
    Moved,
    Orphaned,
}

impl fmt::Display for ReadyLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReadyLine {
            id,
            address,
            size,
            segment,
            problem,
        } = self;
        let place = format!("on {address} ({size}, segment {})", segment.name());
        match problem {
            None => write!(f, "mcomp server {id} ready {place}"),
            Some(problem) => write!(
                f,
                "mcomp server {id} runs {place}, but is not ready: {problem}"
            ),
        }
    }
}

impl ReadyLine {
    pub(super) fn parse(line: &str) -> Option<ReadyLine> {
        let (id, rest) = split_id(line)?;
        let (_, rest) = rest.split_once(" on ")?;
        let (address, rest) = rest.split_once(" (")?;
        let (size, rest) = rest.split_once(", segment ")?;
        let (word, rest) = rest.split_once(')')?;
        let origins = [SegmentOrigin::Created, SegmentOrigin::TakenOver];
        let segment = origins.into_iter().find(|origin| origin.name() == word)?;
        let problem = rest.strip_prefix(", but is not ready: ").map(str::to_owned);
        Some(ReadyLine {
            id,
            address: address.to_owned(),
            size: size.to_owned(),
            segment,
            problem,
        })
    }
}

impl SegmentOrigin {
    /// Returns the text that stands for this value in a server's ready line, and in its JSON form.
    pub fn name(self) -> &'static str {
        match self {
            SegmentOrigin::Created => "created",
            SegmentOrigin::TakenOver => "taken over",
        }
    }
}

impl fmt::Display for RemovedLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mcomp server {} {REMOVED}", self.id)
    }
}

impl fmt::Display for MovedLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mcomp server {} {MOVED} {}", self.id, self.address)
    }
}

impl fmt::Display for OrphanedLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mcomp snapshotter {} {ORPHANED}", self.id)
    }
}

impl fmt::Display for SavingLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "mcomp snapshotter {} {SAVING}", self.id)
    }
}

impl SavingLine {
    pub(super) fn matches(line: &str) -> bool {
        line.trim_end().ends_with(SAVING)
    }
}

impl Departure {
    pub(super) fn parse(line: &str) -> Option<Departure> {
        // Skip the first three words, as in "mcomp server 2".
        let rest = line.splitn(4, ' ').nth(3)?;
        let all = [
            (REMOVED, Departure::Removed),
            (MOVED, Departure::Moved),
            (ORPHANED, Departure::Orphaned),
        ];
        all.into_iter()
            .find_map(|(words, departure)| rest.starts_with(words).then_some(departure))
    }
}

/// Splits a line that starts with "mcomp server ID" into the ID and the remaining text, without its
/// newline.
fn split_id(line: &str) -> Option<(u32, &str)> {
    let (id, rest) = line
        .trim_end()
        .strip_prefix("mcomp server ")?
        .split_once(' ')?;
    Some((id.parse().ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_read_as_they_were_written() {
        let problem = Some("its log was taken over (by process 9)".to_owned());
        for (segment, problem) in [
            (SegmentOrigin::TakenOver, None),
            (SegmentOrigin::Created, problem),
        ] {
            let line = ReadyLine {
                id: 2,
                address: "[::1]:7401".into(),
                size: "64 MiB".into(),
                segment,
                problem,
            };
            assert_eq!(Departure::parse(&line.to_string()), None);
            assert_eq!(ReadyLine::parse(&format!("{line}\n")), Some(line));
        }
        assert_eq!(
            Departure::parse(&RemovedLine { id: 2 }.to_string()),
            Some(Departure::Removed)
        );
        assert_eq!(
            Departure::parse(
                &MovedLine {
                    id: 2,
                    address: "h:1"
                }
                .to_string()
            ),
            Some(Departure::Moved)
        );
        assert_eq!(
            Departure::parse(&OrphanedLine { id: 2 }.to_string()),
            Some(Departure::Orphaned)
        );
    }
}
