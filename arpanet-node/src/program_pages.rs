//! Unmaps the pages of the program that only its start has needed.
//!
//! They stay in the page cache, from which the kernel maps them again on access, or reclaims them.

use std::ops::Range;
use std::{fs, io, ptr};

use rustix::mm::{Advice, madvise};

#[expect(unsafe_code, reason = "madvise has no safe wrapper")]
pub(crate) fn release() -> io::Result<()> {
    let program = std::env::current_exe()?;
    let smaps = fs::read_to_string("/proc/self/smaps")?;
    for range in unmodified_mappings(&smaps, &program.to_string_lossy()) {
        // SAFETY: the range maps the program, so it is never unmapped. It is read-only and has no private copies of pages, so the
        // next access reads the same bytes from the file.
        unsafe {
            madvise(
                ptr::without_provenance_mut(range.start),
                range.len(),
                Advice::LinuxDontNeed,
            )
        }?;
    }
    Ok(())
}

/// Finds the read-only mappings of a file that the loader has not modified. See proc_pid_smaps(5).
fn unmodified_mappings(smaps: &str, path: &str) -> Vec<Range<usize>> {
    let (mut mappings, mut candidate) = (Vec::new(), None);
    for line in smaps.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [range, "r--p" | "r-xp", _, _, _, file] if file == path => {
                candidate = parse_range(range)
            }
            ["Anonymous:" | "Swap:", size, _] if size != "0" => candidate = None,
            // The last line of a mapping.
            ["VmFlags:", ..] => mappings.extend(candidate.take()),
            _ => {}
        }
    }
    mappings
}

fn parse_range(text: &str) -> Option<Range<usize>> {
    let (start, end) = text.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_relocated_swapped_writable_and_foreign_mappings() {
        let mappings = [
            ("1000-2000 r--p", "/a", 0, 0),
            ("2000-3000 r-xp", "/a", 0, 0),
            ("3000-4000 r--p", "/a", 4, 0),
            ("4000-5000 r--p", "/a", 0, 4),
            ("5000-6000 rw-p", "/a", 0, 0),
            ("6000-7000 r-xp", "/b", 0, 0),
        ];
        let smaps = mappings.map(|(head, file, anonymous, swap)| {
            format!(
                "{head} 0 fe:00 7 {file}\nAnonymous: {anonymous} kB\nSwap: {swap} kB\nVmFlags: rd\n"
            )
        });
        assert_eq!(
            unmodified_mappings(&smaps.concat(), "/a"),
            [0x1000..0x2000, 0x2000..0x3000]
        );
    }
}
