//! Generates the table in `performance.md`.

use std::path::Path;

use arpanet_core::Result;
use clap::ValueEnum;
use itertools::Itertools;

use crate::metric::Metric;
use crate::page::replace_section;
use crate::report::{BenchmarkReport, format_value};
use crate::system::SystemKind;

/// Replaces the table of the page.
pub(crate) fn update(path: &Path, report: &BenchmarkReport) -> Result<()> {
    replace_section(path, "benchmark", &format_table(report))
}

/// Formats a table with a row for each metric and a column for each system, followed by errors, machine and versions.
pub(crate) fn format_table(report: &BenchmarkReport) -> String {
    let mut systems = SystemKind::value_variants().to_vec();
    systems.retain(|system| report.results.iter().any(|result| result.system == *system));
    let mut errors = String::new();
    let mut text = format!("| | {} |\n", systems.iter().join(" | "));
    text += &format!("| --- |{}\n", " ---: |".repeat(systems.len()));
    for metric in Metric::value_variants() {
        let cells = systems.iter().map(|system| {
            let Some(result) = report.result(*metric, *system) else {
                return " – |".to_owned();
            };
            if let Some(error) = &result.error {
                errors += &format!("- {system}, {}: {error}\n", metric.title());
            }
            match (result.median, result.spread) {
                (None, _) => " failed |".to_owned(),
                (Some(median), None) => format!(" {} |", format_value(median)),
                (Some(median), Some(spread)) => {
                    format!(" {} ±{:.0}% |", format_value(median), spread * 100.0)
                }
            }
        });
        let cells: String = cells.collect();
        if report.results.iter().any(|result| result.metric == *metric) {
            text += &format!("| {}, {} |{cells}\n", metric.title(), metric.unit());
        }
    }
    if !errors.is_empty() {
        text += &format!("\nErrors:\n\n{errors}");
    }
    let machine = &report.machine;
    let versions = report
        .versions
        .iter()
        .map(|(system, version)| format!("{system} {version}"));
    text + &format!(
        "\nMachine: {machine}. Up to {} samples for each value.\n\n\
         Versions: {}.\n",
        report.rounds,
        versions.collect::<Vec<_>>().join(", "),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::read;
    use crate::report::tests::report;

    const START: &str = "<!-- benchmark -->\n";
    const END: &str = "<!-- /benchmark -->";

    #[test]
    fn replaces_only_the_text_between_the_markers() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("performance.md");
        let mut report = report(&[
            (Metric::Join, SystemKind::Arpanet2, &[4.0, 5.0, 6.0]),
            (Metric::Memory, SystemKind::Consul, &[50.0]),
            (Metric::Join, SystemKind::Consul, &[]),
        ]);
        report.results[2].error = Some("no leader".to_owned());
        std::fs::write(&path, "# Title\n").unwrap();
        assert!(update(&path, &report).is_err());
        std::fs::write(&path, format!("# Title\n{START}old\n{END}\nend\n")).unwrap();
        update(&path, &report).unwrap();
        let page = read(&path).unwrap();
        let table = "\n| | arpanet2 | Consul |\n\
                     | --- | ---: | ---: |\n\
                     | Join of another host, ms | 5.00 ±20% | failed |\n\
                     | Resident memory, MiB | – | 50.0 |\n\n\
                     Errors:\n\n- Consul, Join of another host: no leader\n\n";
        assert!(
            page.starts_with(&format!("# Title\n{START}{table}")),
            "{page}"
        );
        assert!(
            page.ends_with(&format!("Consul 1.8.7.\n\n{END}\nend\n")),
            "{page}"
        );
    }
}
