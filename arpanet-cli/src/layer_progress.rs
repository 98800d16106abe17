//! The progress of an image pull on standard error: a bar for each layer on a terminal, otherwise a line for each phase.

use std::collections::BTreeMap;

use arpanet_core::runtime::{PullPhase, PullProgress};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::output::print_message;

/// Docker uses the same length for short ids.
const SHORT_ID_LENGTH: usize = 12;

/// Shows the layers of an image. Dropping it removes the bars.
#[derive(Debug)]
pub(crate) struct LayerProgress {
    image: String,
    /// Hidden if standard error is not a terminal.
    bars: MultiProgress,
    layers: BTreeMap<String, ProgressBar>,
}

impl LayerProgress {
    pub(crate) fn start(image: &str) -> Self {
        Self {
            image: image.to_owned(),
            bars: MultiProgress::new(),
            layers: BTreeMap::new(),
        }
    }

    pub(crate) fn update(&mut self, progress: &PullProgress) {
        if self.layers.is_empty() && self.bars.is_hidden() {
            print_message(format!("pulling {}", self.image));
        }
        let layer = self.layers.entry(progress.layer.clone());
        let bar = layer.or_insert_with(|| self.bars.add(ProgressBar::no_length()));
        let is_new_phase = bar.message() != phase_name(progress.phase);
        if is_new_phase && self.bars.is_hidden() {
            print_message(format_line(progress));
        }
        update_bar(bar, progress, is_new_phase);
    }
}

fn update_bar(bar: &ProgressBar, progress: &PullProgress, is_new_phase: bool) {
    if is_new_phase {
        let template = match progress.total {
            Some(_) => "{prefix} {msg:11} [{bar:30}] {bytes}/{total_bytes}",
            None => "{prefix} {msg}",
        };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_prefix(short_id(&progress.layer).to_owned());
        bar.set_message(phase_name(progress.phase));
    }
    if let Some(total) = progress.total {
        bar.set_length(total);
    }
    bar.set_position(progress.current);
    bar.tick();
}

fn format_line(progress: &PullProgress) -> String {
    let layer = short_id(&progress.layer);
    let phase = phase_name(progress.phase);
    match (progress.phase, progress.total) {
        (PullPhase::Downloading, Some(total)) => format!("{layer}: {phase}, {total} bytes"),
        _ => format!("{layer}: {phase}"),
    }
}

/// Shortens the id of a layer or an image.
pub(crate) fn short_id(id: &str) -> &str {
    let digits = id.strip_prefix("sha256:").unwrap_or(id);
    digits.get(..SHORT_ID_LENGTH).unwrap_or(digits)
}

const fn phase_name(phase: PullPhase) -> &'static str {
    match phase {
        PullPhase::Waiting => "waiting",
        PullPhase::Downloading => "downloading",
        PullPhase::Verifying => "verifying",
        PullPhase::Downloaded => "downloaded",
        PullPhase::Extracting => "extracting",
        PullPhase::Done => "done",
        PullPhase::Present => "already exists",
        _ => "in progress",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_a_layer_as_a_line() {
        let progress = PullProgress::new("sha256:0123456789abcdef", PullPhase::Downloading);
        let line = format_line(&progress.clone().bytes(5, Some(10)));
        assert_eq!(line, "0123456789ab: downloading, 10 bytes");
        assert_eq!(format_line(&progress), "0123456789ab: downloading");
        let present = PullProgress::new("83ec", PullPhase::Present);
        assert_eq!(format_line(&present), "83ec: already exists");
    }
}
