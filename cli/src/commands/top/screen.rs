//! Layout of `mcomp top`. Each state has a sign or a word of its own, so the picture needs no colours.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use indicatif::{HumanBytes, HumanCount, HumanDuration};
use mcomp_client::ServerStatus;
use mcomp_config::format_size;
use ratatui::layout::Constraint::{Fill, Length, Max};
use ratatui::prelude::{Buffer, Layout, Line, Rect, Stylize, Text, Widget};
use ratatui::widgets::{RenderDirection, Row, Sparkline, Table};

use crate::cluster_status::Level;
use crate::monitor::{Catalog, History, Live, LiveServer, Monitor, Rates};

const LEGEND: &str = "· free  ░ allocated  ▒ mapped  █ written  ╳ unusable    ↑↓ scroll  q quit";
const MAX_PROBLEMS: usize = 3;
/// Heat from which a slice is shown as written. A single write stays above it for three seconds.
const MIN_HEAT: u8 = 32;
/// Width of a picture without a terminal.
const TEXT_WIDTH: u16 = 120;

/// One picture.
pub(super) struct Screen<'a> {
    live: &'a Live,
    catalog: Arc<Catalog>,
    history: History,
    /// First server in the table.
    first: usize,
}

impl<'a> Screen<'a> {
    pub(super) fn new(monitor: &Monitor, live: &'a Live, first: usize) -> Screen<'a> {
        Screen { live, catalog: monitor.catalog(), history: monitor.history(), first }
    }

    /// The whole picture as plain text.
    pub(super) fn text(&self) -> String {
        let Live { servers, held, snapshots, .. } = self.live;
        let mut buffer =
            Buffer::empty(Rect::new(0, 0, TEXT_WIDTH, (servers.len() + held.len() + snapshots.len() + 24) as u16));
        self.render(buffer.area, &mut buffer);
        let lines = buffer.content.chunks(TEXT_WIDTH.into()).map(|cells| {
            let line: String = cells.iter().map(|cell| cell.symbol()).collect();
            format!("{}\n", line.trim_end())
        });
        lines.collect::<String>().trim_end().to_owned()
    }

    fn head(&self) -> Text<'_> {
        let Live { cluster, health, summary, k, servers, allocated_bytes, .. } = self.live;
        let word = health.health.word().bold();
        let word = if health.health == Level::Ok { word } else { word.reversed() };
        let mut text = Text::from(word + format!("  {summary}").into());
        let (allocated, size) = (HumanBytes(*allocated_bytes), format_size(k * servers.len() as u64));
        let note = if self.live.is_catalog_old { " (cannot be updated now)" } else { "" };
        text.push_line(format!("cluster {cluster}: {allocated} of {size} allocated{note}"));
        let machines: BTreeSet<&str> =
            servers.iter().flat_map(|server| &server.mapped).map(|range| &*range.machine).collect();
        if !machines.is_empty() {
            text.push_span(format!(", mapped on {}", Vec::from_iter(machines).join(", ")));
        }
        text.extend(health.problems.iter().take(MAX_PROBLEMS).flat_map(|problem| {
            [format!("server {}: {}", problem.server, problem.text), format!("  {}", problem.cure)]
        }));
        text
    }

    /// Each rate, above its history.
    fn rates(&self, area: Rect, buffer: &mut Buffer) {
        let Rates { written, read, requests, p99_us } = self.live.rates;
        let texts = [
            format!("write {}/s", HumanBytes(written)),
            format!("read {}/s", HumanBytes(read)),
            format!("{} requests/s", HumanCount(requests)),
            if p99_us == 0 { "p99 –".to_owned() } else { format!("p99 {p99_us} µs") },
        ];
        let columns: [Rect; 4] = Layout::horizontal([Fill(1); 4]).spacing(1).areas(area);
        for (index, (text, column)) in texts.into_iter().zip(columns).enumerate() {
            let [title, chart] = Layout::vertical([Length(1), Fill(1)]).areas(column);
            text.render(title, buffer);
            let points = self.history.points.iter().rev().take(chart.width.into());
            let values = points.map(|point| [point.written, point.read, point.requests, point.p99_us][index]);
            Sparkline::default().data(values).direction(RenderDirection::RightToLeft).render(chart, buffer);
        }
    }

    fn servers(&self, width: u16) -> Table<'_> {
        let widths = [3, 19, 6, 10];
        let map_width = width.saturating_sub(widths.iter().map(|width| width + 1).sum());
        let row = |(id, server): (u64, &LiveServer)| {
            let row = Row::new([
                id.to_string(),
                server.state.clone() + if server.is_leader { ", leader" } else { "" },
                format!("{} of {}", server.whole_copies, self.live.replicas),
                HumanCount(server.rates.requests).to_string(),
                self.map(id, server, map_width.into()),
            ]);
            if server.state == ServerStatus::SERVING { row } else { row.bold() }
        };
        let rows = (0..).zip(&self.live.servers).skip(self.first).map(row);
        let header = Row::new(["ID", "STATE", "COPIES", "REQUESTS/S", "MEMORY"]).dim();
        Table::new(rows, widths.into_iter().chain([map_width])).header(header)
    }

    /// The memory of a server as one line.
    fn map(&self, id: u64, server: &LiveServer, width: u64) -> String {
        let (k, slices) = (self.live.k, server.heat.len() as u64);
        let sign = |cell: u64| {
            let heat = &server.heat[(cell * slices / width) as usize..((cell + 1) * slices).div_ceil(width) as usize];
            let [from, to] = [cell, cell + 1].map(|cell| id * k + k.min(cell * k.div_ceil(width)));
            match self.catalog.overlapping(from..to) {
                _ if !server.is_usable => '╳',
                _ if heat.iter().any(|heat| *heat >= MIN_HEAT) => '█',
                _ if server.mapped.iter().any(|range| range.addr < to && from < range.end) => '▒',
                [] => '·',
                _ => '░',
            }
        };
        (0..width).map(sign).collect()
    }

    fn held(&self) -> Table<'_> {
        let rows = self.live.held.iter().map(|held| Row::new([&*held.name, &held.state, &held.holder]));
        let header = Row::new(["LOCK OR LEASE", "STATE", "HOLDER"]).dim();
        Table::new(rows, [Length(16), Length(14), Fill(1)]).header(header)
    }

    fn snapshots(&self) -> Table<'_> {
        let rows = self.live.snapshots.iter().map(|snapshot| {
            let age_ms = (self.live.now_ms - snapshot.created_us / 1000).max(0).cast_unsigned();
            let kind = match (snapshot.complete, snapshot.full) {
                (false, _) => "broken",
                (true, true) => "full",
                (true, false) => "incr",
            };
            let age = format!("{:#} ago", HumanDuration(Duration::from_millis(age_ms)));
            Row::new([age, kind.to_owned(), HumanBytes(snapshot.file_bytes).to_string()])
        });
        Table::new(rows, [8, 6, 11]).header(Row::new(["SNAPSHOT", "KIND", "SIZE"]).dim())
    }
}

impl Widget for &Screen<'_> {
    fn render(self, area: Rect, buffer: &mut Buffer) {
        let text = self.head();
        let (head_height, rows) = (text.height() as u16, self.live.servers.len() as u16 + 1);
        // Many servers leave room for a few locks and snapshots.
        let rows = rows.min(area.height.saturating_sub(head_height + 12).max(2));
        let heights = [Length(head_height), Length(3), Length(rows), Length(1), Fill(1)];
        let [head, rates, servers, legend, lists] = Layout::vertical(heights).spacing(1).areas(area);
        let [held, snapshots] = Layout::horizontal([Fill(1), Max(27)]).spacing(2).areas(lists);
        text.render(head, buffer);
        self.rates(rates, buffer);
        self.servers(area.width).render(servers, buffer);
        Line::from(LEGEND).dim().render(legend, buffer);
        self.held().render(held, buffer);
        self.snapshots().render(snapshots, buffer);
    }
}
