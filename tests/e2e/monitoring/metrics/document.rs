//! Checks that docs/reference/metrics.md lists exactly the metrics that servers and snapshot
//! processes export.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::{http, request, snapshot_http, with_http};
use crate::harness::Setup;

/// Type, unit and label names of a metric.
type Shape = (String, String, BTreeSet<String>);

/// The metrics of the document, with their descriptions.
fn documented() -> BTreeMap<String, (Shape, String)> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the workspace")
        .join("docs/reference/metrics.md");
    let text = fs::read_to_string(path).expect("docs/reference/metrics.md");
    let row = |line: &str| {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let ["", name, kind, labels, unit, meaning, ""] = cells[..] else {
            panic!("{line}")
        };
        let labels = labels
            .split('`')
            .skip(1)
            .step_by(2)
            .map(str::to_owned)
            .collect();
        (
            name.trim_matches('`').to_owned(),
            (
                (kind.to_owned(), unit.to_owned(), labels),
                meaning.to_owned(),
            ),
        )
    };
    text.lines()
        .filter(|line| line.starts_with("| `mcomp_"))
        .map(row)
        .collect()
}

/// The metrics of a response, with their help texts.
fn exported(page: &str) -> BTreeMap<String, (Shape, String)> {
    let comment = |word: &str, family: &str| {
        let start = format!("# {word} {family} ");
        page.lines()
            .find_map(|line| line.strip_prefix(&start))
            .unwrap_or_default()
            .to_owned()
    };
    let families = page
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let metric = |family: &str| {
        let kind = comment("TYPE", family);
        let name = family.to_owned();
        let unit = ["bytes", "seconds"]
            .into_iter()
            .find(|unit| family.contains(unit))
            .unwrap_or_default();
        let is_sample = |line: &&str| {
            let rest = line.strip_prefix(&name);
            rest.is_some_and(|rest| rest.starts_with([' ', '{']) || rest.starts_with("_bucket"))
        };
        let sample = page
            .lines()
            .find(is_sample)
            .unwrap_or_else(|| panic!("{name} has no sample\n{page}"));
        let labels = sample.split_once('{').map_or("", |(_, labels)| labels);
        let labels = labels
            .split(',')
            .filter_map(|label| Some(label.split_once('=')?.0.to_owned()));
        let labels = labels.filter(|label| label != "le").collect();
        (
            name,
            ((kind, unit.to_owned(), labels), comment("HELP", family)),
        )
    };
    families.map(metric).collect()
}

#[test]
fn the_documentation_lists_all_exported_metrics() {
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    let (status, head, page) = request(&http(&cluster, 0), "GET", "/metrics");
    assert_eq!(status, "HTTP/1.1 200 OK");
    assert!(
        head.contains("content-type: text/plain; version=0.0.4; charset=utf-8"),
        "{head}"
    );
    cluster.start_snapshotter(0);
    let page = page + &request(&snapshot_http(&cluster, 0), "GET", "/metrics").2;
    let (documented, exported) = (documented(), exported(&page));
    let names =
        |metrics: &BTreeMap<String, (Shape, String)>| metrics.keys().cloned().collect::<Vec<_>>();
    assert_eq!(names(&documented), names(&exported));
    for (name, (shape, meaning)) in &documented {
        let (exported_shape, help) = &exported[name];
        assert_eq!(shape, exported_shape, "{name}");
        assert!(
            !help.is_empty() && meaning.starts_with(help.as_str()),
            "{name}: {meaning:?} is not {help:?}"
        );
    }
}
