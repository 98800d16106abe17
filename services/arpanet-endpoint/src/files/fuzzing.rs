//! The code of the fuzz targets for files from other hosts, which is also run by tests. Compiled with `--cfg fuzzing` or `test` only.
#![allow(
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::json;

use super::tree::Tree;

/// A file, from a line of the form `KIND PATH TEXT`. The kinds are `d` for a directory, `l` for a link, `h` for a hard link, and `f`.
pub(crate) struct Line {
    pub(crate) kind: char,
    /// Empty for the root.
    pub(crate) path: String,
    /// The content, or the target of a link.
    pub(crate) text: String,
}

/// Lets `write` create the directory or file at a path from the lines in an input. Fails if it changes anything else.
///
/// `@` stands for the absolute path of the directory `outside`, which is beside that path. No other path is absolute, and each `..`
/// stays in a temporary directory, so that a defect cannot damage the host.
pub(crate) fn check_confinement(input: &[u8], write: impl Fn(&Path, &[Line])) {
    let directory = tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap();
    let text = String::from_utf8_lossy(input);
    let parent = directory
        .path()
        .join("p/".repeat(text.matches("..").count().min(MAX_PARENTS)));
    let outside = parent.join("outside");
    fs::create_dir_all(&outside).unwrap();
    fs::write(outside.join("file"), "unchanged").unwrap();
    let expand = |text: Option<&str>| {
        text.unwrap_or_default()
            .trim_start_matches('/')
            .replace('@', outside.to_str().unwrap())
    };
    let lines = text.lines().map(|line| {
        let mut parts = line.splitn(3, ' ');
        let kind = parts
            .next()
            .and_then(|kind| kind.chars().next())
            .unwrap_or('f');
        Line {
            kind,
            path: expand(parts.next()),
            text: expand(parts.next()),
        }
    });
    if text.matches("..").count() <= MAX_PARENTS {
        let (target, before) = (parent.join("target"), describe(directory.path()));
        write(&target, &Vec::from_iter(lines));
        assert!(
            !target.is_symlink(),
            "an engine would mount the target of this link"
        );
        assert_eq!(describe(directory.path()), before);
    }
}

const MAX_PARENTS: usize = 8;

/// Lists the files below a path, except for the target.
fn describe(path: &Path) -> Vec<String> {
    let file = path.symlink_metadata().unwrap();
    let content = file
        .is_file()
        .then(|| (fs::read(path).unwrap(), file.nlink(), file.mtime()));
    let mut all = vec![format!(
        "{path:?} {:o} {} {content:?}",
        file.mode(),
        file.uid()
    )];
    let children = file
        .is_dir()
        .then(|| fs::read_dir(path).unwrap())
        .into_iter()
        .flatten();
    for child in children.map(|child| child.unwrap().path()) {
        if child.with_file_name("outside").exists()
            && (child.ends_with("target") || child.ends_with("target.new"))
        {
            continue;
        }
        all.extend(describe(&child));
    }
    all.sort();
    all
}

/// Writes the files of a bundle, and then updates that copy. A line with `-` separates the two versions.
pub fn file_bundles(bytes: &[u8]) {
    let _ = serde_json::from_slice::<super::FileBundle>(bytes);
    check_confinement(bytes, |copy, lines| {
        let own = copy.parent().unwrap().metadata().unwrap();
        for version in lines.split(|line| line.kind == '-') {
            let entries = version.iter().map(|Line { kind, path, text }| {
                let content = match kind {
                    'd' => json!("directory"),
                    'l' => json!({"link": text}),
                    _ => json!({"file": text}),
                };
                json!({"path": path, "mode": 0o751, "owner": [own.uid(), own.gid()], "modified": null, "content": content})
            });
            let tree = json!({"version": "", "entries": Vec::from_iter(entries)});
            let _ = serde_json::from_value::<Tree>(tree).unwrap().write(copy);
        }
    });
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    #[test]
    fn no_bundle_writes_outside_of_its_copy() {
        check_inputs(seed_directory("file_bundles"), 2_000, super::file_bundles);
    }
}
