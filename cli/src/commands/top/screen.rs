//! Lays out the screen of `mcomp top`. Every state has its own symbol or word, so the display
//! doesn't depend on colours.

use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use indicatif::{HumanBytes, HumanCount, HumanDuration};

use mcomp_config::format_size;
use mcomp_monitor::{Catalog, History, Level, LiveServer, LiveState, Monitor, Rates};

use super::line::{Line, Style, columns, sparkline};

const LEGEND: &str = "q quit  ↑↓ scroll    · free  ░ allocated  ▒ mapped  █ written  ╳ unusable";
const MAX_PROBLEMS: usize = 3;
/// The memory map shows a region as "written" while its heat, a decaying measure of recent writes,
/// is at least this high. A single write keeps it above the threshold for about three seconds.
const MIN_HEAT: u8 = 32;
/// The width of the output when we print a single frame instead of drawing on a terminal.
const TEXT_WIDTH: usize = 120;
/// The number of lines reserved below the server table, so that the legend and a few locks and
/// snapshots stay visible even with many servers.
const MIN_LINES_BELOW: usize = 7;
const SNAPSHOTS_WIDTH: usize = 27;

/// The data for drawing one frame of `mcomp top`.
pub(super) struct Screen<'a> {
    live: &'a LiveState,
    catalog: Arc<Catalog>,
    history: History,
    /// The scroll position: the index of the first server shown in the table.
    first: usize,
}

impl<'a> Screen<'a> {
    pub(super) fn new(monitor: &Monitor, live: &'a LiveState, first: usize) -> Screen<'a> {
        Screen {
            live,
            catalog: monitor.catalog(),
            history: monitor.history(),
            first,
        }
    }

    /// Renders the whole frame as plain text, without a height limit.
    pub(super) fn text(&self) -> String {
        let lines = self.lines(TEXT_WIDTH, usize::MAX);
        let lines: Vec<String> = lines.iter().map(|line| line.plain(TEXT_WIDTH)).collect();
        lines.join("\n")
    }

    /// Renders the frame for a terminal of the given size. The result can be longer than `height`,
    /// in which case the caller drops the last lines.
    pub(super) fn lines(&self, width: usize, height: usize) -> Vec<Line> {
        let mut lines = self.head();
        lines.push(Line::default());
        lines.extend(self.rates(width));
        lines.push(Line::default());
        let room = height.saturating_sub(lines.len() + MIN_LINES_BELOW).max(2);
        lines.extend(self.servers(width).take(room));
        lines.extend([
            Line::default(),
            Line::new(Style::Dim, LEGEND),
            Line::default(),
        ]);
        lines.extend(self.lists(width));
        lines
    }

    fn head(&self) -> Vec<Line> {
        let LiveState {
            cluster,
            health,
            summary,
            k,
            memory_bytes,
            servers,
            allocated_bytes,
            ..
        } = self.live;
        let style = if health.health == Level::Ok {
            Style::Bold
        } else {
            Style::Inverse
        };
        let verdict = Line::new(style, format!("{}  {summary}", health.health.word()));

        let allocated = HumanBytes(*allocated_bytes);
        let size = if memory_bytes.is_multiple_of(*k) {
            format_size(*memory_bytes)
        } else {
            HumanBytes(*memory_bytes).to_string()
        };
        let mut usage = format!("cluster {cluster}: {allocated} of {size} allocated");
        if self.live.is_catalog_old {
            usage += " (cannot be updated now)";
        }
        let machines: BTreeSet<&str> = servers
            .iter()
            .flat_map(|server| &server.mapped)
            .map(|range| &*range.machine)
            .collect();
        if !machines.is_empty() {
            usage += &format!(", mapped on {}", Vec::from_iter(machines).join(", "));
        }

        let mut lines = vec![
            verdict,
            Line::new(Style::Plain, usage),
            Line::new(Style::Plain, health.members.phrase()),
        ];
        lines.extend(
            health
                .members
                .change_lines()
                .map(|line| Line::new(Style::Bold, line)),
        );
        for problem in health.problems.iter().take(MAX_PROBLEMS) {
            lines.push(Line::new(
                Style::Plain,
                format!("server {}: {}", problem.server, problem.text),
            ));
            lines.push(Line::new(Style::Plain, format!("  {}", problem.remedy)));
        }
        lines.extend(
            health
                .pagers
                .line()
                .map(|line| Line::new(Style::Plain, line)),
        );
        lines
    }

    /// Renders the write, read and request rates and the p99 latency side by side, each above a
    /// chart of its history.
    fn rates(&self, width: usize) -> [Line; 3] {
        let Rates {
            written,
            read,
            requests,
            p99_us,
        } = self.live.rates;
        let titles = [
            format!("write {}/s", HumanBytes(written)),
            format!("read {}/s", HumanBytes(read)),
            format!("{} requests/s", HumanCount(requests)),
            if p99_us == 0 {
                "p99 –".to_owned()
            } else {
                format!("p99 {p99_us} µs")
            },
        ];
        let width = width.saturating_sub(3) / 4;
        let charts = [0, 1, 2, 3].map(|index| {
            let points = self.history.points.iter();
            let values = points
                .map(|point| [point.written, point.read, point.requests, point.p99_us][index]);
            sparkline(&values.collect::<Vec<_>>(), width)
        });
        let [top, bottom] = [0, 1].map(|row| charts.each_ref().map(|chart| chart[row].clone()));
        [titles, top, bottom].map(|cells| Line::new(Style::Plain, columns(cells, [width; 4])))
    }

    fn servers(&self, width: usize) -> impl Iterator<Item = Line> {
        let mut widths = [3, 19, 6, 10, 0];
        let map_width = width.saturating_sub(widths.iter().sum::<usize>() + 4);
        widths[4] = map_width;
        let row = move |(id, server): (u64, &LiveServer)| {
            let cells = [
                id.to_string(),
                server.state.clone() + if server.is_leader { ", leader" } else { "" },
                format!("{} of {}", server.whole_copies, self.live.replicas),
                HumanCount(server.rates.requests).to_string(),
                self.map(id, server, map_width as u64),
            ];
            let style = if server.is_serving {
                Style::Plain
            } else {
                Style::Bold
            };
            Line::new(style, columns(cells, widths))
        };
        let header = Line::new(
            Style::Dim,
            columns(["ID", "STATE", "COPIES", "REQUESTS/S", "MEMORY"], widths),
        );
        iter::once(header).chain((0..).zip(&self.live.servers).skip(self.first).map(row))
    }

    /// Renders a server's memory as a map of `width` cells. Each cell's symbol shows whether that
    /// region is free, allocated, mapped, recently written or unusable.
    fn map(&self, id: u64, server: &LiveServer, width: u64) -> String {
        let first = id * self.live.k;
        let slices = server.heat.len() as u64;
        let slice_bytes = server.span_bytes.div_ceil(slices.max(1)).max(1);
        let cell_bytes = server.map_bytes.div_ceil(width.max(1));
        let sign = |cell: u64| {
            let start = server.map_bytes.min(cell * cell_bytes);
            let end = server.map_bytes.min(start + cell_bytes);
            // The map can extend beyond the addresses that `heat` covers.
            let first_slice = slices.min(start / slice_bytes);
            let end_slice = slices.min(end.div_ceil(slice_bytes));
            let heat = &server.heat[first_slice as usize..end_slice as usize];
            let from = first + start;
            let to = first + end;
            let is_mapped = server
                .mapped
                .iter()
                .any(|range| range.addr < to && from < range.end);
            if !server.is_usable {
                '╳'
            } else if heat.iter().any(|heat| *heat >= MIN_HEAT) {
                '█'
            } else if is_mapped {
                '▒'
            } else if self.catalog.overlapping(from..to).is_empty() {
                '·'
            } else {
                '░'
            }
        };
        (0..width).map(sign).collect()
    }

    /// Renders the two lists at the bottom: locks and leases on the left, and snapshots on the
    /// right.
    fn lists(&self, width: usize) -> impl Iterator<Item = Line> {
        let widths = [
            width.saturating_sub(SNAPSHOTS_WIDTH + 2),
            0,
            SNAPSHOTS_WIDTH,
        ];
        let held = self.held(widths[0]);
        let snapshots = self.snapshots();
        (0..held.len().max(snapshots.len())).map(move |row| {
            let [left, right] =
                [&held, &snapshots].map(|list| list.get(row).map_or("", String::as_str));
            let style = if row == 0 { Style::Dim } else { Style::Plain };
            Line::new(style, columns([left, "", right], widths))
        })
    }

    fn held(&self, width: usize) -> Vec<String> {
        let rows = self
            .live
            .held
            .iter()
            .map(|held| [&*held.name, &held.state, &held.holder]);
        let rows = iter::once(["LOCK OR LEASE", "STATE", "HOLDER"]).chain(rows);
        rows.map(|cells| columns(cells, [16, 14, width])).collect()
    }

    fn snapshots(&self) -> Vec<String> {
        let rows = self.live.snapshots.iter().map(|snapshot| {
            let age_ms = (self.live.now_ms - snapshot.created_us / 1000)
                .max(0)
                .cast_unsigned();
            let kind = match (snapshot.complete, snapshot.full) {
                (false, _) => "broken",
                (true, true) => "full",
                (true, false) => "incr",
            };
            let age = format!("{:#} ago", HumanDuration(Duration::from_millis(age_ms)));
            [
                age,
                kind.to_owned(),
                HumanBytes(snapshot.file_bytes).to_string(),
            ]
        });
        let rows = iter::once(["SNAPSHOT", "KIND", "SIZE"].map(str::to_owned)).chain(rows);
        rows.map(|cells| columns(cells, [8, 6, 11])).collect()
    }
}
