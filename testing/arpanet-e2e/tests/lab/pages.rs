//! The examples in the pages of the manual.

/// Returns the first code block with this text after its fence, such as `sh backup`.
#[track_caller]
pub(crate) fn block<'a>(page: &'a str, kind: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("```{kind}\n")).unwrap();
    rest.split_once("```").unwrap().0
}

/// Returns the parts of a named shell block, each with the host that its comment names.
#[track_caller]
pub(crate) fn procedure<'a>(page: &'a str, name: &str) -> Vec<(&'a str, &'a str)> {
    let parts = block(page, &format!("sh {name}")).split("# on ").skip(1);
    parts.map(|part| part.split_once('\n').unwrap()).collect()
}
