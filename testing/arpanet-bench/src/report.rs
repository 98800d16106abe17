//! The results, as stored in `benchmark.json`.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;
use std::thread::available_parallelism;

use arpanet_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use crate::failure::file_error;
use crate::metric::Metric;
use crate::system::SystemKind;

/// The results of one run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BenchmarkReport {
    pub(crate) machine: Machine,
    /// The highest possible number of samples for a result.
    pub(crate) rounds: u16,
    pub(crate) versions: BTreeMap<SystemKind, String>,
    pub(crate) results: Vec<Measurement>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) cpu: String,
    pub(crate) cores: usize,
    pub(crate) memory_gib: f64,
    pub(crate) kernel: String,
    /// The load average of the minute before the run.
    pub(crate) load: f64,
}

/// The result for one metric of one system.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) metric: Metric,
    pub(crate) system: SystemKind,
    pub(crate) unit: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) median: Option<f64>,
    /// Half the difference between the highest and the lowest sample, relative to the median.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) spread: Option<f64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) samples: Vec<f64>,
    /// The error that ended the measurement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

impl BenchmarkReport {
    /// Reads a file that [`save`](Self::save) has written.
    pub(crate) fn load(path: &Path) -> Result<Self> {
        let json = read(path)?;
        serde_json::from_str(&json).map_err(|source| {
            let message = format!("{} has an invalid format", path.display());
            Error::new(ErrorKind::Corrupt, message).with_source(source)
        })
    }

    /// Writes a file with one line per result.
    pub(crate) fn save(&self, path: &Path) -> Result<()> {
        let mut json = serde_json::to_string(self).map_err(|source| {
            let message = "could not convert the results to JSON";
            Error::new(ErrorKind::Internal, message).with_source(source)
        })?;
        for start_of_line in [
            "\"rounds\":",
            "\"versions\":",
            "\"results\":",
            "{\"metric\":",
        ] {
            json = json.replace(start_of_line, &format!("\n{start_of_line}"));
        }
        write(path, &(json + "\n"))
    }

    pub(crate) fn result(&self, metric: Metric, system: SystemKind) -> Option<&Measurement> {
        let mut results = self.results.iter();
        results.find(|result| result.metric == metric && result.system == system)
    }
}

impl Machine {
    pub(crate) fn detect() -> Self {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let cpu = read_field(&read("/proc/cpuinfo"), "model name");
        let memory = read_field(&read("/proc/meminfo"), "MemTotal");
        let memory_kib: f64 = memory.trim_end_matches(" kB").parse().unwrap_or_default();
        let load = read("/proc/loadavg");
        let (load, _) = load.split_once(' ').unwrap_or_default();
        let kernel = read("/proc/sys/kernel/osrelease");
        Self {
            cpu,
            cores: available_parallelism().map_or(1, usize::from),
            memory_gib: (memory_kib / f64::from(1 << 20)).round(),
            // Without the suffix of the distribution.
            kernel: kernel.trim().chars().take_while(|c| *c != '-').collect(),
            load: load.parse().unwrap_or_default(),
        }
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} cores of {}, {} GiB of memory, Linux {}, load {} before the run",
            self.cores, self.cpu, self.memory_gib, self.kernel, self.load
        )
    }
}

/// Returns the first value with this name in a file like `/proc/cpuinfo`.
fn read_field(text: &str, name: &str) -> String {
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    let field = fields.find(|(field, _)| field.trim() == name);
    field
        .map_or("unknown", |(_, value)| value.trim())
        .to_owned()
}

impl Measurement {
    pub(crate) fn new(metric: Metric, system: SystemKind) -> Self {
        Self {
            metric,
            system,
            unit: metric.unit().to_owned(),
            median: None,
            spread: None,
            samples: Vec::new(),
            error: None,
        }
    }

    /// Adds a sample, rounded to four significant digits, and updates median and spread.
    pub(crate) fn add_sample(&mut self, sample: f64) {
        let rounded = format!("{sample:.3e}").parse();
        self.samples.push(rounded.unwrap_or(sample));
        let mut sorted = self.samples.clone();
        sorted.sort_by(f64::total_cmp);
        let (count, median) = (sorted.len(), median(&sorted));
        let spread = (sorted[count - 1] - sorted[0]) / 2.0 / median;
        self.median = Some(median);
        self.spread = (count > 1).then(|| (spread * 1000.0).round() / 1000.0);
    }
}

/// Returns the median of at least one sample.
pub(crate) fn median(samples: &[f64]) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) / 2].midpoint(sorted[sorted.len() / 2])
}

/// Formats a value with three significant digits and with separators between thousands.
pub(crate) fn format_value(value: f64) -> String {
    let value = format!("{value:.2e}").parse().unwrap_or(value);
    let decimals = match value {
        0.0 | 99.95.. => 0,
        9.995.. => 1,
        0.9995.. => 2,
        _ => 3,
    };
    let mut text = format!("{value:.decimals$}");
    if decimals == 0 {
        let mut position = text.len();
        while position > 3 {
            position -= 3;
            text.insert(position, ',');
        }
    }
    text
}

pub(crate) fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).map_err(file_error("read", path))
}

pub(crate) fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(file_error("write", path))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn report(results: &[(Metric, SystemKind, &[f64])]) -> BenchmarkReport {
        let result = |(metric, system, samples): &(_, _, &[f64])| {
            let mut result = Measurement::new(*metric, *system);
            samples.iter().for_each(|sample| result.add_sample(*sample));
            result
        };
        BenchmarkReport {
            machine: Machine::detect(),
            rounds: 3,
            versions: BTreeMap::from([(SystemKind::Consul, "1.8.7".to_owned())]),
            results: results.iter().map(result).collect(),
        }
    }

    #[test]
    fn computes_median_and_spread() {
        let mut result = Measurement::new(Metric::Join, SystemKind::Swarm);
        result.add_sample(14.0);
        assert_eq!((result.median, result.spread), (Some(14.0), None));
        result.add_sample(8.0);
        assert_eq!(result.median, Some(11.0));
        result.add_sample(10.000_49);
        assert_eq!((result.median, result.spread), (Some(10.0), Some(0.3)));
    }

    #[test]
    fn stores_one_line_per_result() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("benchmark.json");
        let samples: &[f64] = &[1.0, 2.0];
        let written = report(&[
            (Metric::Join, SystemKind::Consul, samples),
            (Metric::Memory, SystemKind::Consul, samples),
        ]);
        written.save(&path).unwrap();
        assert_eq!(read(&path).unwrap().lines().count(), 6);
        assert_eq!(
            BenchmarkReport::load(&path).unwrap().results,
            written.results
        );
    }

    #[test]
    fn formats_values_with_three_significant_digits() {
        let values = [0.0314, 0.9996, 4.318, 12.34, 99.96, 1234.5, 1_000_000.0];
        let texts = ["0.031", "1.00", "4.32", "12.3", "100", "1,230", "1,000,000"];
        assert_eq!(values.map(format_value), texts);
    }
}
