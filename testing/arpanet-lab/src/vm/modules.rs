//! Finds kernel modules and the order in which they must be loaded.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

/// Finds modules and their dependencies in a directory tree. Returns their files in load order.
pub(super) fn load_order(directory: &Path, names: &[String]) -> io::Result<Vec<PathBuf>> {
    let files = WalkDir::new(directory).into_iter().flatten();
    let modules = files.filter_map(|file| {
        let name = normalize(file.file_name().to_str()?.strip_suffix(".ko")?);
        Some((name, file.into_path()))
    });
    let mut order = Vec::new();
    add_after_dependencies(names, &modules.collect(), &mut order)?;
    Ok(order)
}

fn add_after_dependencies(
    names: &[String],
    modules: &BTreeMap<String, PathBuf>,
    order: &mut Vec<PathBuf>,
) -> io::Result<()> {
    for name in names {
        let Some(path) = modules.get(&normalize(name)) else {
            let message = format!("the kernel of the virtual machine has no module {name}");
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        };
        if !order.contains(path) {
            add_after_dependencies(&parse_dependencies(&fs::read(path)?), modules, order)?;
            order.push(path.clone());
        }
    }
    Ok(())
}

/// Replaces hyphens, because the kernel treats them as underscores.
fn normalize(name: &str) -> String {
    name.replace('-', "_")
}

/// Parses the entry `depends=` in a module's section `.modinfo`. Its strings are terminated by zero bytes.
fn parse_dependencies(module: &[u8]) -> Vec<String> {
    const KEY: &[u8] = b"\0depends=";
    let Some(position) = module.windows(KEY.len()).position(|bytes| bytes == KEY) else {
        return Vec::new();
    };
    let list = module[position + KEY.len()..]
        .split(|byte| *byte == 0)
        .next();
    String::from_utf8_lossy(list.unwrap_or_default())
        .split(',')
        .filter(|name| !name.is_empty())
        .map(normalize)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_dependencies_of_a_module() {
        let module = b"\x7fELF\0license=GPL v2\0depends=udp_tunnel,libchacha-x86\0name=wireguard\0";
        assert_eq!(parse_dependencies(module), ["udp_tunnel", "libchacha_x86"]);
        assert!(parse_dependencies(b"\0depends=\0name=veth\0").is_empty());
        assert!(parse_dependencies(b"no module").is_empty());
    }

    #[test]
    fn orders_modules_after_their_dependencies() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(format!("{name}.ko"));
        for (name, dependencies) in [
            ("bridge", "stp,llc"),
            ("stp", "llc"),
            ("llc", ""),
            ("veth", ""),
        ] {
            fs::write(path(name), format!("\0depends={dependencies}\0")).unwrap();
        }
        let requested = ["veth", "bridge", "llc"].map(str::to_owned);
        let order = load_order(directory.path(), &requested).unwrap();
        assert_eq!(order, ["veth", "llc", "stp", "bridge"].map(path));
    }
}
