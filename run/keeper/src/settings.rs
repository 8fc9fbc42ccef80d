//! The environment variable through which `mcomp run` instructs the preloaded library.

use std::fmt;

/// Settings of a run. Their text is `KEEPER/FLAGS/PATTERN/PATTERN…`, because no name of an object
/// contains a slash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Name of the keeper's socket.
    pub keeper: String,
    /// Whether large blocks lie in the cluster.
    pub has_heap: bool,
    /// Whether the child of a fork gets a copy of the heap.
    pub copies_heap: bool,
    /// Whether the keeper wants the names that stay local.
    pub is_verbose: bool,
    /// Patterns of the shared names, for fnmatch(3).
    pub patterns: Vec<String>,
}

impl Settings {
    /// Name of the variable. Its number is the version of the text, and of the messages.
    pub const VARIABLE: &str = "MCOMP_RUN_1";

    /// Reads the text that [`fmt::Display`] writes.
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
