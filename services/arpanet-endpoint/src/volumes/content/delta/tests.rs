//! After the last pass, the copy equals the original, whatever has happened to that before.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use arpanet_testkit::random_tests::for_each_seed;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, RenameFlags, XattrFlags};
use tempfile::TempDir;

use super::changes::{Change, Output};
use super::tree::Kind;
use super::*;
use crate::volumes::content::{attributes, measure};

/// The times of files count on most disks, and never in memory.
const PLACES: [&str; 2] = ["/var/tmp", "/dev/shm"];
const COMMAND: &str = "cargo test -p arpanet-endpoint --lib delta";
/// An ACL that gives the user 10 the right to read.
const ACL: &str =
    "0200000001000700ffffffff020004000a00000004000400ffffffff10000400ffffffff20000400ffffffff";

/// An original and its copy, beside a directory that neither may reach.
struct Pair {
    directory: TempDir,
    sender: Sender,
    receiver: Receiver,
}

impl Pair {
    fn new(place: &str, block: BlockSize) -> Self {
        let mut pair = Self {
            directory: TempDir::new_in(place).unwrap(),
            sender: Sender::new(block),
            receiver: Receiver::new(block),
        };
        pair.sender.write_nanos = 0;
        for name in ["original", "volume/copy", "outside"] {
            fs::create_dir_all(pair.path(name)).unwrap();
        }
        fs::write(pair.path("outside/a"), "secret").unwrap();
        pair
    }

    fn small() -> Self {
        Self::new(PLACES[0], BlockSize::for_volumes(0))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn apply(&mut self, mut stream: &[u8]) -> io::Result<Option<Outcome>> {
        let mut outcome = None;
        while let Some((length, rest)) = stream.split_first_chunk() {
            let batch;
            (batch, stream) = rest.split_at(u32::from_be_bytes(*length) as usize);
            outcome = self.receiver.apply(&self.path("volume/copy"), batch)?;
        }
        Ok(outcome)
    }

    /// Returns the outcome of a pass, and its bytes.
    fn pass(&mut self, is_last: bool) -> (Outcome, Vec<u8>) {
        let (original, mut stream) = (self.path("original"), Vec::new());
        self.sender.pass(&original, is_last, &mut stream).unwrap();
        (self.apply(&stream).unwrap().unwrap(), stream)
    }

    /// Makes a pass while nothing writes, and returns its size.
    #[track_caller]
    fn complete(&mut self) -> usize {
        let (outcome, stream) = self.pass(true);
        assert_eq!(
            describe(&self.path("volume/copy")),
            describe(&self.path("original"))
        );
        assert_eq!(outcome, Outcome::Complete);
        assert_eq!(self.path("volume").read_dir().unwrap().count(), 1);
        stream.len()
    }
}

/// Returns a directory and all paths below it.
fn paths(root: &Path) -> Vec<PathBuf> {
    let (mut all, mut pending) = (Vec::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        if path.symlink_metadata().unwrap().is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        }
        all.push(path);
    }
    all.sort();
    all
}

/// Describes each file, without the walk and the hashes of a pass.
fn describe(root: &Path) -> Vec<String> {
    let mut first_names = HashMap::new();
    let line = |path: PathBuf| {
        let (file, name) = (
            path.symlink_metadata().unwrap(),
            path.strip_prefix(root).unwrap(),
        );
        let first = first_names
            .entry(file.ino())
            .or_insert_with(|| name.to_owned());
        let content = file
            .is_file()
            .then(|| (file.len(), crc32fast::hash(&fs::read(&path).unwrap())));
        let owner = (
            file.mode(),
            file.uid(),
            file.gid(),
            file.modified().unwrap(),
        );
        let (link, attributes) = (path.read_link().ok(), attributes(&path).unwrap());
        format!("{name:?} {first:?} {owner:?} {content:?} {link:?} {attributes:?}")
    };
    paths(root).into_iter().map(line).collect()
}

fn noise(random: &mut StdRng, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    let mut stream = blake3::Hasher::new_keyed(&random.random()).finalize_xof();
    stream.fill(&mut bytes);
    bytes
}

/// Changes a random file. Many choices are impossible, and fail. No change follows a link.
fn mutate(root: &Path, random: &mut StdRng) -> io::Result<()> {
    let all = paths(root);
    let mut choose = |is_wanted: fn(&fs::Metadata) -> bool| {
        let wanted = all
            .iter()
            .filter(|path| is_wanted(&path.symlink_metadata().unwrap()));
        Vec::from_iter(wanted.cloned())
            .choose(random)
            .cloned()
            .unwrap_or_default()
    };
    let (file, directory) = (choose(|own| own.is_file()), choose(|own| own.is_dir()));
    let (any, no_link) = (choose(|_| true), choose(|own| !own.is_symlink()));
    let inner = if any == root {
        PathBuf::new()
    } else {
        any.clone()
    };
    let new = directory.join(["a", "b", "a.b", "a\n"].choose(random).unwrap());
    let [offset, length] = [(); 2].map(|()| match random.random_range(0..3) {
        0 => random.random_range(0..40) * 4096,
        1 => random.random_range(0..100),
        _ => random.random_range(0..300_000_u64),
    });
    let (open, flags) = (
        || File::options().write(true).open(&file),
        XattrFlags::empty(),
    );
    match random.random_range(0..24) {
        0..3 => File::create_new(new)?.write_all(&noise(random, length as usize)),
        3..5 => fs::create_dir(new),
        5 => symlink(
            root.with_file_name(["outside", "outside/a"].choose(random).unwrap()),
            new,
        ),
        6 => Ok(rustix::fs::mknodat(
            CWD,
            new,
            FileType::Fifo,
            Mode::RWXU,
            0,
        )?),
        7..9 => fs::hard_link(inner, new),
        9..11 => fs::rename(inner, new),
        11 => Ok(rustix::fs::renameat_with(
            CWD,
            inner,
            CWD,
            new,
            RenameFlags::EXCHANGE,
        )?),
        12 => fs::remove_file(&inner).or_else(|_| fs::remove_dir_all(&inner)),
        13 => open()?.write_all_at(&noise(random, length as usize), offset),
        14 => open()?.write_all_at(&vec![0; length as usize], offset),
        15 => open()?.set_len(offset * random.random_range(1..4)),
        16 => {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            Ok(rustix::fs::fallocate(open()?, punch, offset, length)?)
        }
        // Neither the size nor the time of the last modification shows this write.
        17 => {
            let (file, before) = (open()?, file.metadata()?);
            file.write_all_at(
                &noise(random, 1),
                offset.checked_rem(before.len()).unwrap_or(0),
            )?;
            file.set_modified(before.modified()?)
        }
        18 => open()?.set_modified(UNIX_EPOCH + Duration::from_secs(offset)),
        19 => fs::set_permissions(
            no_link,
            Permissions::from_mode(0o700 | random.random_range(0..0o10000)),
        ),
        20 => lchown(
            any,
            Some(random.random_range(0..3)),
            Some(random.random_range(0..3)),
        ),
        21 => Ok(rustix::fs::lsetxattr(
            any,
            "user.kind",
            &noise(random, 3),
            flags,
        )?),
        kind => {
            let names = [
                "system.posix_acl_access",
                "system.posix_acl_default",
                "user.kind",
            ];
            let name = *names.choose(random).unwrap();
            if kind == 22 {
                return Ok(rustix::fs::lremovexattr(any, name)?);
            }
            Ok(rustix::fs::lsetxattr(
                any,
                name,
                &hex::decode(ACL).unwrap(),
                flags,
            )?)
        }
    }
}

/// Lets the times of all files count in the next pass during which nothing writes.
fn settle() {
    std::thread::sleep(Duration::from_millis(25));
}

#[test]
fn each_pass_brings_the_copy_up_to_date() {
    for_each_seed(40, COMMAND, |seed| {
        let mut random = StdRng::seed_from_u64(seed);
        let block = BlockSize::for_volumes(*[0, 0, 40 << 30, 1 << 39].choose(&mut random).unwrap());
        let mut pair = Pair::new(PLACES[usize::from(!seed.is_multiple_of(3))], block);
        let outside = measure(&pair.path("outside")).unwrap();
        for _ in 0..8 {
            for _ in 0..random.random_range(0..50) {
                let _ = mutate(&pair.path("original"), &mut random);
            }
            if random.random() {
                settle();
            }
            pair.complete();
        }
        assert_eq!(measure(&pair.path("outside")).unwrap(), outside);
    });
}

#[test]
fn the_last_pass_corrects_those_during_which_files_have_changed() {
    for_each_seed(12, COMMAND, |seed| {
        let mut pair = Pair::new(PLACES[1], BlockSize::for_volumes(0));
        let (original, outside) = (
            pair.path("original"),
            measure(&pair.path("outside")).unwrap(),
        );
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let mut random = StdRng::seed_from_u64(seed);
                (0..600).for_each(|_| drop(mutate(&original, &mut random)));
            });
            while !writer.is_finished() {
                let (outcome, stream) = pair.pass(false);
                assert_eq!(outcome, Outcome::Equal);
                assert!(!stream.windows(6).take(20_000).any(|text| text == b"secret"));
            }
        });
        pair.complete();
        assert_eq!(measure(&pair.path("outside")).unwrap(), outside);
    });
}

#[test]
fn sends_only_the_blocks_that_differ_and_keeps_holes() {
    let (mut pair, mut random) = (Pair::small(), StdRng::seed_from_u64(1));
    for number in 0..500 {
        fs::write(pair.path(&format!("original/{number}")), "small").unwrap();
    }
    let file = File::create(pair.path("original/table")).unwrap();
    file.write_all_at(&noise(&mut random, 20 << 20), 0).unwrap();
    file.write_all_at(b"end", 40 << 20).unwrap();
    assert!((20 << 20..21 << 20).contains(&pair.complete()));
    assert!(pair.complete() < 100);

    file.write_all_at(b"changed", (9 << 20) - 3).unwrap();
    fs::create_dir(pair.path("original/new")).unwrap();
    fs::rename(pair.path("original/table"), pair.path("original/new/name")).unwrap();
    assert!((16 << 10..17 << 10).contains(&pair.complete()));

    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(&file, punch, 0, 19 << 20).unwrap();
    pair.complete();
    let used = pair
        .path("volume/copy/new/name")
        .metadata()
        .unwrap()
        .blocks()
        * 512;
    assert!(used < 2 << 20, "{used}");
}

#[test]
fn notices_each_change_of_the_copy_by_another_program() {
    let changes: [fn(&Path) -> io::Result<()>; 5] = [
        |copy| fs::write(copy.join("a"), "2"),
        |copy| fs::write(copy.join("b"), ""),
        |copy| fs::remove_file(copy.join("a")),
        |copy| fs::set_permissions(copy.join("a"), Permissions::from_mode(0o606)),
        |copy| fs::hard_link(copy.join("a"), copy.join("b")),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut pair = Pair::small();
        fs::write(pair.path("original/a"), "1").unwrap();
        settle();
        pair.complete();
        change(&pair.path("volume/copy")).unwrap();
        assert_eq!(pair.pass(true).0, Outcome::Different, "{index}");
    }
}

#[test]
fn no_change_leads_out_of_the_copy() {
    let mut pair = Pair::small();
    symlink(pair.path("outside"), pair.path("original/out")).unwrap();
    symlink(pair.path("outside/a"), pair.path("original/link")).unwrap();
    pair.complete();
    let (outside, absolute) = (
        measure(&pair.path("outside")).unwrap(),
        pair.path("outside/a"),
    );
    let open = |path: &str| Change::Open {
        path: path.into(),
        size: 0,
        is_sparse: false,
    };
    for path in ["out/a", "../../outside/a", absolute.to_str().unwrap()] {
        for change in [
            open(path),
            open("link"),
            Change::Remove(path.into()),
            Change::Hold(path.into(), 0),
            Change::Link("new".into(), path.into()),
            Change::Create(format!("{path}2").into(), Kind::Directory),
        ] {
            let mut stream = Vec::new();
            let mut output = Output::new(&mut stream);
            output.send(&change).unwrap();
            output.finish().unwrap();
            assert!(pair.apply(&stream).is_err(), "{change:?}");
        }
    }
    assert_eq!(measure(&pair.path("outside")).unwrap(), outside);
}

/// Increments the first byte of a file for each line of its input, through one memory mapping.
const MAPPED_WRITER: &str = "
import mmap, sys
memory = mmap.mmap((file := open(sys.argv[1], 'r+b')).fileno(), 0)
for line in sys.stdin.buffer:
    memory[0] = memory[0] + 1
    print(flush=True)
";

#[arpanet_live::needs(root)]
#[test]
fn finds_a_write_through_a_mapping_whose_page_was_dirty_already() {
    for place in PLACES {
        let mut pair = Pair::new(place, BlockSize::for_volumes(0));
        fs::write(pair.path("original/table"), "a").unwrap();
        let mut command = Command::new("python3");
        command
            .args(["-c", MAPPED_WRITER])
            .arg(pair.path("original/table"));
        let mut writer = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = writer.stdin.take().unwrap();
        let mut confirmations = BufReader::new(writer.stdout.take().unwrap()).lines();
        let mut write = || {
            writeln!(input).unwrap();
            confirmations.next().unwrap().unwrap();
        };
        write();
        // The first pass must trust the times of the file.
        std::thread::sleep(Duration::from_millis(2_100));
        assert_eq!(pair.pass(false).0, Outcome::Equal);
        write();
        drop(input);
        writer.wait().unwrap();
        pair.complete();
        assert_eq!(fs::read(pair.path("volume/copy/table")).unwrap(), b"c");
    }
}
