//! The settings that `mcomp run` passes to the preloaded library in an environment variable.

use std::fmt;

/// The settings of one `mcomp run`, encoded as `KEEPER/FLAGS/PATTERN/PATTERN…`. The slash is a safe
/// separator because shared object names can't contain one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The name of the socket on which the keeper listens.
    pub keeper: String,
    /// Whether large allocations are served from the cluster (`--heap`).
    pub has_heap: bool,
    /// Whether a forked child's copy of the heap is stored in cluster memory (`--heap-fork copy`),
    /// rather than in local memory.
    pub copies_heap: bool,
    /// Whether to tell the keeper about objects that stay local, for the report of `mcomp run -v`.
    pub is_verbose: bool,
    /// The `--share` patterns, in fnmatch(3) syntax. Objects with a matching name live in the
    /// cluster.
    pub patterns: Vec<String>,
}

impl Settings {
    /// The name of the environment variable. Its numeric suffix versions both the variable's format
    /// and the protocol between the library and the keeper.
    pub const VARIABLE: &str = "MCOMP_RUN_1";

    /// Parses the format that [`fmt::Display`] writes. Returns `None` if the text is malformed.
    pub fn parse(text: &str) -> Option<Settings> {
        let mut fields = text.split('/');
        let keeper = fields.next()?.to_owned();
        let flags = fields.next()?;
        let [has_heap, copies_heap, is_verbose] = ['h', 'c', 'v'].map(|flag| flags.contains(flag));
        Some(Settings {
            keeper,
            has_heap,
            copies_heap,
            is_verbose,
            patterns: fields.map(str::to_owned).collect(),
        })
    }
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = [
            (self.has_heap, 'h'),
            (self.copies_heap, 'c'),
            (self.is_verbose, 'v'),
        ];
        let flags: String = flags
            .into_iter()
            .filter_map(|(is_set, flag)| is_set.then_some(flag))
            .collect();
        write!(f, "{}/{flags}", self.keeper)?;
        for pattern in &self.patterns {
            write!(f, "/{pattern}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_survive_their_text() {
        let patterns = vec!["sim*".to_owned(), "@(a|h c)".to_owned()];
        for settings in [
            Settings::default(),
            Settings {
                keeper: "k".into(),
                has_heap: true,
                patterns,
                ..Settings::default()
            },
        ] {
            assert_eq!(Settings::parse(&settings.to_string()), Some(settings));
        }
        assert_eq!(Settings::parse("1"), None);
    }
}
