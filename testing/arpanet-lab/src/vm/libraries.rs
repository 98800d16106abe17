//! Finds the shared libraries of a program, which are copied to the virtual machine.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the libraries that a program needs, and the dynamic linker. A static program needs none.
pub(super) fn shared_libraries(program: &Path) -> io::Result<Vec<PathBuf>> {
    let output = Command::new("ldd").arg(program).output()?;
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    if !output.status.success() {
        let is_static = stderr.contains("not a dynamic executable");
        return if is_static {
            Ok(Vec::new())
        } else {
            Err(io::Error::other(stderr.trim().to_owned()))
        };
    }
    parse_ldd(&stdout).map_err(|missing| {
        let message = format!(
            "{} needs the library {missing}, which is not installed",
            program.display()
        );
        io::Error::new(io::ErrorKind::NotFound, message)
    })
}

/// Parses the output of `ldd`. Returns the name of a library if it was not found.
fn parse_ldd(output: &str) -> Result<Vec<PathBuf>, String> {
    let mut paths = Vec::new();
    for line in output.lines() {
        if let Some((name, _)) = line.split_once("=> not found") {
            return Err(name.trim().to_owned());
        }
        let path = line.split_whitespace().find(|word| word.starts_with('/'));
        paths.extend(path.map(PathBuf::from));
    }
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_libraries_and_linker() {
        let output = "\tlinux-vdso.so.1 (0x00007ffc)\n\tlibc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x00007f)\n\t/lib64/ld-linux-x86-64.so.2 (0x00007f)\n";
        let expected = [
            "/lib/x86_64-linux-gnu/libc.so.6",
            "/lib64/ld-linux-x86-64.so.2",
        ];
        assert_eq!(parse_ldd(output).unwrap(), expected.map(PathBuf::from));
        assert!(parse_ldd("\tstatically linked\n").unwrap().is_empty());
        assert_eq!(
            parse_ldd("\tlibx.so => not found\n").unwrap_err(),
            "libx.so"
        );
    }

    #[test]
    fn finds_the_libraries_of_this_program() {
        let program = std::env::current_exe().unwrap();
        assert!(
            shared_libraries(&program)
                .unwrap()
                .iter()
                .all(|path| path.exists())
        );
    }
}
