//! Generates the chart in the README.

use std::path::Path;

use arpanet_core::Result;
use clap::ValueEnum;

use crate::metric::Metric;
use crate::report::{BenchmarkReport, format_value, write};
use crate::system::SystemKind;

/// The metrics in the left and in the right half of the chart.
const COLUMNS: [&[Metric]; 2] = [
    &[
        Metric::ContainerStart,
        Metric::HostFailure,
        Metric::DnsThroughput,
    ],
    &[Metric::TcpThroughput, Metric::RoundTrip],
];
/// These are upper limits or variants of arpanet2, not alternatives to it.
const EXCLUDED: [SystemKind; 3] = [SystemKind::Vxlan, SystemKind::Veth, SystemKind::Weave];

const WIDTH: usize = 820;
const MARGIN: usize = 20;
const COLUMN_WIDTH: usize = 375;
/// Distance of the bars from the left edge of their column.
const BAR_X: usize = 112;
const MAX_BAR_WIDTH: f64 = 200.0;
const TITLE_HEIGHT: usize = 30;
const BAR_HEIGHT: usize = 22;
const GROUP_GAP: usize = 18;
const NOTES: [&str; 2] = [
    "Three hosts on one machine, medians. Docker Swarm does not encrypt; arpanet2 and wireguard-go do.",
    "arpanet2 tunnel and wireguard-go carry traffic between hosts, the others between containers.",
];
/// The same colors as in `overview.svg`.
const STYLE: &str = "\
.bg{fill:#fff}.title{fill:#1f2328;font-size:13px;font-weight:600}.text{fill:#1f2328}.note{fill:#59636e}.hint{font-size:11px}.bar{fill:#afb8c1}.own{fill:#0969da}
@media (prefers-color-scheme: dark){.bg{fill:#0d1117}.title,.text{fill:#f0f6fc}.note{fill:#9198a1}.bar{fill:#656c76}.own{fill:#4493f8}}";

/// Writes the chart as SVG.
pub(crate) fn save(path: &Path, report: &BenchmarkReport) -> Result<()> {
    write(path, &draw(report))
}

fn draw(report: &BenchmarkReport) -> String {
    let mut shapes = String::new();
    let mut bottom = 0;
    for (column, metrics) in COLUMNS.iter().enumerate() {
        let x = MARGIN + column * (WIDTH - 2 * MARGIN - COLUMN_WIDTH);
        let mut y = MARGIN;
        for metric in *metrics {
            y = draw_metric(&mut shapes, report, *metric, x, y);
        }
        bottom = bottom.max(y);
    }
    for note in NOTES {
        shapes += &format!(
            "<text class=\"note\" x=\"{MARGIN}\" y=\"{}\">{note}</text>\n",
            bottom + 6
        );
        bottom += 18;
    }
    let height = bottom + 8;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"{WIDTH}\" font-size=\"12\" \
         font-family=\"system-ui, -apple-system, Segoe UI, Helvetica, Arial, sans-serif\" role=\"img\" aria-labelledby=\"title\">\n\
         <title id=\"title\">arpanet2 compared with similar systems</title>\n\
         <style>\n{STYLE}\n</style>\n\
         <rect class=\"bg\" width=\"{WIDTH}\" height=\"{height}\" rx=\"8\"/>\n{shapes}</svg>\n"
    )
}

/// Draws the bars of a metric below this position. Returns the position below them.
fn draw_metric(
    shapes: &mut String,
    report: &BenchmarkReport,
    metric: Metric,
    x: usize,
    y: usize,
) -> usize {
    let systems = SystemKind::value_variants().iter();
    let systems = systems.filter(|system| !EXCLUDED.contains(system));
    let medians =
        systems.filter_map(|system| Some((system, report.result(metric, *system)?.median?)));
    let medians: Vec<_> = medians.collect();
    if medians.is_empty() {
        return y;
    }
    let max = medians
        .iter()
        .fold(0.0, |max: f64, (_, median)| max.max(*median));
    let better = if metric.higher_is_better() {
        "higher"
    } else {
        "lower"
    };
    *shapes += &format!(
        "<text class=\"title\" x=\"{x}\" y=\"{}\">{}, {}</text>\n\
         <text class=\"note hint\" x=\"{}\" y=\"{}\" text-anchor=\"end\">{better} is better</text>\n",
        y + 14,
        metric.title(),
        metric.unit(),
        x + COLUMN_WIDTH,
        y + 14,
    );
    let mut bar_y = y + TITLE_HEIGHT - 6;
    for (system, median) in medians {
        let width = (median / max * MAX_BAR_WIDTH).max(1.0);
        let class = if *system == SystemKind::Arpanet2 {
            "own"
        } else {
            "bar"
        };
        let (bar_x, text_y) = (x + BAR_X, bar_y + 13);
        *shapes += &format!(
            "<text class=\"text\" x=\"{}\" y=\"{text_y}\" text-anchor=\"end\">{system}</text>\n\
             <rect class=\"{class}\" x=\"{bar_x}\" y=\"{}\" width=\"{width:.1}\" height=\"16\" rx=\"2\"/>\n\
             <text class=\"text\" x=\"{:.1}\" y=\"{text_y}\">{}</text>\n",
            bar_x - 8,
            bar_y + 1,
            bar_x as f64 + width + 6.0,
            format_value(median),
        );
        bar_y += BAR_HEIGHT;
    }
    bar_y + GROUP_GAP
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::report;

    #[test]
    fn draws_bars_in_proportion_without_upper_limits() {
        let chart = draw(&report(&[
            (Metric::TcpThroughput, SystemKind::Arpanet2, &[4.0]),
            (Metric::TcpThroughput, SystemKind::WireguardGo, &[2.0]),
            (Metric::TcpThroughput, SystemKind::Veth, &[50.0]),
        ]));
        let own = "class=\"own\" x=\"537\" y=\"45\" width=\"200.0\"";
        assert!(chart.contains(own), "{chart}");
        assert!(chart.contains("width=\"100.0\""), "{chart}");
        assert_eq!(chart.matches("<rect").count(), 3, "{chart}");
    }
}
