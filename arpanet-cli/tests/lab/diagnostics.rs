//! `status`, `doctor` and the metrics report what is true.
