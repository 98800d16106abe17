//! Replaces the generated sections of `performance.md`.

use std::fs;
use std::path::Path;

use arpanet_core::{Error, ErrorKind, Result};

use crate::failure::file_error;
use crate::output::print_result;

/// Prints a table, and writes it into a page if there is one.
pub(crate) fn print_and_replace_section(
    page: Option<&Path>,
    name: &str,
    table: &str,
) -> Result<()> {
    print_result(table.trim_end())?;
    page.map_or(Ok(()), |page| replace_section(page, name, table))
}

/// Replaces the text between the lines `<!-- NAME -->` and `<!-- /NAME -->`.
pub(crate) fn replace_section(path: &Path, name: &str, text: &str) -> Result<()> {
    let (start, end) = (format!("<!-- {name} -->"), format!("<!-- /{name} -->"));
    let page = fs::read_to_string(path).map_err(file_error("read", path))?;
    let parts = page.split_once(&start).and_then(|(before, rest)| {
        let (_, after) = rest.split_once(&end)?;
        Some((before, after))
    });
    let Some((before, after)) = parts else {
        let message = format!("{} has no section for the table", path.display());
        let hint = format!("add the lines {start} and {end}");
        return Err(Error::new(ErrorKind::InvalidInput, message).with_hint(hint));
    };
    let page = format!("{before}{start}\n\n{text}\n{end}{after}");
    fs::write(path, page).map_err(file_error("write", path))
}
