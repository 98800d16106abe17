//! Runs the entry points of fuzz targets in ordinary tests, with the stored inputs and random variations of them.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use arpanet_core::random::SeededRng;

/// Maximum length of a generated input.
const MAX_INPUT_BYTES: usize = 2048;

/// Returns the directory with the stored inputs of a fuzz target in this repository.
#[must_use]
pub fn seed_directory(target: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/seeds")).join(target)
}

/// Calls a function with all stored inputs in a directory, and with `rounds` random variations of them. The variations
/// are the same in each run.
///
/// # Panics
/// If the function panics, with the input, or if the directory has no inputs.
pub fn check_inputs(seeds: impl AsRef<Path>, rounds: u32, test: impl Fn(&[u8])) {
    let seeds = read_seeds(seeds.as_ref());
    let mut random = SeededRng::new(rounds.into());
    let test = |bytes: &[u8]| {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| test(bytes))) {
            let (message, length) = (panic_message(&*panic), bytes.len());
            panic!("{message}\nwith {length} input bytes: {}", hex(bytes));
        }
    };
    seeds.iter().for_each(|seed| test(seed));
    for _ in 0..rounds {
        test(&generate_input(&seeds, &mut random));
    }
}

pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> &str {
    let literal = panic.downcast_ref::<&str>().copied();
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or(literal).unwrap_or("no message")
}

fn read_seeds(directory: &Path) -> Vec<Vec<u8>> {
    let files = std::fs::read_dir(directory).and_then(|files| {
        let mut paths = files
            .map(|file| Ok(file?.path()))
            .collect::<std::io::Result<Vec<_>>>()?;
        // The order of directory entries is unspecified.
        paths.sort();
        paths.into_iter().map(std::fs::read).collect()
    });
    let files: Vec<Vec<u8>> = match files {
        Ok(files) => files,
        Err(error) => panic!("cannot read {}: {error}", directory.display()),
    };
    assert!(!files.is_empty(), "{} is empty", directory.display());
    files
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn random_below(random: &mut SeededRng, limit: usize) -> usize {
    let limit = u64::try_from(limit).unwrap_or(u64::MAX).max(1);
    usize::try_from(random.next_u64() % limit).unwrap_or(0)
}

fn random_bytes(random: &mut SeededRng, max_length: usize) -> Vec<u8> {
    let length = random_below(random, max_length);
    (0..length)
        .map(|_| random.next_u64().to_be_bytes()[0])
        .collect()
}

/// One of eight inputs is completely random.
fn generate_input(seeds: &[Vec<u8>], random: &mut SeededRng) -> Vec<u8> {
    if random_below(random, 8) == 0 {
        return random_bytes(random, MAX_INPUT_BYTES);
    }
    let mut bytes = seeds[random_below(random, seeds.len())].clone();
    for _ in 0..=random_below(random, 6) {
        mutate(&mut bytes, seeds, random);
    }
    bytes.truncate(MAX_INPUT_BYTES);
    bytes
}

fn mutate(bytes: &mut Vec<u8>, seeds: &[Vec<u8>], random: &mut SeededRng) {
    let at = random_below(random, bytes.len());
    let end = at + random_below(random, bytes.len() - at + 1);
    match random_below(random, 8) {
        0 if !bytes.is_empty() => bytes[at] ^= 1 << random_below(random, 8),
        1 if !bytes.is_empty() => {
            bytes[at] = [0, 1, 0x7F, 0x80, 0xFE, 0xFF, b'"', b' '][random_below(random, 8)];
        }
        2 if !bytes.is_empty() => bytes[at] = random.next_u64().to_be_bytes()[0],
        3 => drop(bytes.drain(at..end)),
        4 => bytes.truncate(end),
        5 => {
            let again = bytes[at..end].to_vec();
            bytes.splice(at..at, again);
        }
        6 => {
            let other = &seeds[random_below(random, seeds.len())];
            let from = random_below(random, other.len());
            bytes.splice(at.., other[from..].iter().copied());
        }
        _ => {
            let new = random_bytes(random, 16);
            bytes.splice(at..at, new);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn write_seeds(seeds: &[&[u8]]) -> std::path::PathBuf {
        let name = format!("arpanet-bytes-{}-{}", std::process::id(), seeds.len());
        let directory = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&directory).unwrap();
        for (number, seed) in seeds.iter().enumerate() {
            std::fs::write(directory.join(number.to_string()), seed).unwrap();
        }
        directory
    }

    #[test]
    fn reports_the_input_of_a_failure() {
        let directory = write_seeds(&[b"abcabc", b"xyz"]);
        let calls = Cell::new(0);
        check_inputs(&directory, 500, |_| calls.set(calls.get() + 1));
        assert_eq!(calls.get(), 502);
        // This input is a variation of a stored one.
        let panic = catch_unwind(|| {
            check_inputs(&directory, 5_000, |bytes| {
                assert!(!bytes.starts_with(b"abca\xFF"), "found it");
            });
        });
        let message = *panic.unwrap_err().downcast::<String>().unwrap();
        std::fs::remove_dir_all(directory).unwrap();
        assert!(message.starts_with("found it\nwith "), "{message}");
        assert!(message.contains("bytes: 61626361ff"), "{message}");
    }

    #[test]
    fn fails_without_seeds() {
        let empty = write_seeds(&[]);
        for directory in [empty.as_path(), Path::new("/nonexistent")] {
            assert!(catch_unwind(|| check_inputs(directory, 1, |_| {})).is_err());
        }
        std::fs::remove_dir_all(empty).unwrap();
    }
}
