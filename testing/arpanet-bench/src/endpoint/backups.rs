//! Compares a backup to another node with plain restic, which reads the same volume into a repository on the same host. Also measures pauses.

use std::path::Path;

use arpanet_core::backup::Backup;

use super::{FIXTURES, Row, run_client, start_pgbench, wait_for_postgres};
use crate::failure::Outcome;
use crate::lab_hosts::{LabHosts, time};
use crate::report::median;

/// The scale of `pgbench` that gives a database of 2 GB.
const SCALE: u16 = 135;
const RESTING_FILES: u32 = 200_000;
const FILES: u16 = 1_000;
const CHANGED_FILES: u16 = 10;
const FILE_BYTES: u32 = 1_000_000;
const DIRECTORY: &str = "/var/lib/arpanet2/plain";

/// One container with a volume on the first host.
struct Subject<'a> {
    hosts: &'a LabHosts,
    restic: &'a Path,
    /// The directory of the volume.
    path: String,
}

impl Subject<'_> {
    /// Gives this number of files new random content.
    fn write(&self, count: u16) -> Outcome<()> {
        let (path, bytes) = (&self.path, u64::from(count) * u64::from(FILE_BYTES));
        let script = format!(
            "cd {path}; head -c {bytes} /dev/urandom | split -d -a 4 -b {FILE_BYTES}; sync"
        );
        self.hosts.shell(1, &script).map(drop)
    }

    /// Returns the milliseconds of a command of plain restic.
    fn plain(&self, arguments: &str) -> Outcome<f64> {
        let restic = self.restic.display();
        let script = format!(
            "RESTIC_PASSWORD=Apples '{restic}' -q -r {DIRECTORY}/repository --cache-dir {DIRECTORY}/cache {arguments}"
        );
        time(|| self.hosts.shell(1, &script))
    }

    /// Returns the milliseconds of a backup, of its pause, and of the same backup with plain restic.
    fn back_up(&self) -> Outcome<[f64; 3]> {
        let (plain, mut backup) = (self.plain(&format!("backup {}", self.path))?, String::new());
        let own = time(|| {
            self.hosts
                .arpanet2(1, "backups create files --json")
                .map(|json| backup = json)
        })?;
        // The deletion of old backups follows the command, and must not slow the next sample down. A check waits for it.
        self.hosts.arpanet2(1, "backups check files")?;
        Ok([
            own,
            serde_json::from_str::<Backup>(&backup)?.pause_ms as f64,
            plain,
        ])
    }
}

/// Returns the milliseconds of the pauses of a container's backups, after its first one. Then removes the container and its backups.
fn pauses(hosts: &LabHosts, name: &str, rounds: u16) -> Outcome<Vec<f64>> {
    let mut samples = Vec::new();
    for _ in 0..=rounds {
        let backup = hosts.arpanet2(1, &format!("backups create {name} --json"))?;
        samples.push(serde_json::from_str::<Backup>(&backup)?.pause_ms as f64);
    }
    run_client(hosts, &format!("docker rm -f {name}"))?;
    hosts.arpanet2(1, &format!("backups rm {name} --yes"))?;
    Ok(samples.split_off(1))
}

/// The volumes of the lab are in memory, so these containers mount a directory of the machine's disk.
fn measure_pauses(hosts: &LabHosts, rounds: u16) -> Outcome<[Row; 2]> {
    let directory = tempfile::tempdir_in("/var/tmp")?;
    let path = directory.path().display();
    let run = "docker run -d --init -l arpanet.node=node1";
    hosts.shell(1, &format!("'{FIXTURES}/shop/import-images'; cd {path}; mkdir files; install -d -o 65534 -m 700 database"))?;
    run_client(
        hosts,
        &format!("{run} --name database -v {path}/database:/var/lib/postgresql/data postgres"),
    )?;
    wait_for_postgres(hosts)?;
    run_client(
        hosts,
        &format!("docker exec database pgbench -U postgres -q -i -s {SCALE} postgres"),
    )?;
    start_pgbench(hosts)?;
    let database = pauses(hosts, "database", rounds)?;

    let (directories, bytes) = (RESTING_FILES / 1_000, 100);
    hosts.shell(1, &format!(
        "cd {path}/files; for n in $(seq {directories}); do mkdir $n; head -c {bytes}000 /dev/urandom | split -d -a 3 -b {bytes} - $n/; done; sync"
    ))?;
    run_client(
        hosts,
        &format!("{run} --name uploads -v {path}/files:/files arpanet2-lab sleep infinity"),
    )?;
    let files = pauses(hosts, "uploads", rounds)?;
    let kind = hosts.shell(1, &format!("findmnt -no FSTYPE -T {path}"))?;
    Ok([
        Row::new(
            format!("Pause of PostgreSQL with 2 GB under `pgbench`, on {kind}, ms"),
            &database,
        ),
        Row::new(
            format!("Pause with 200,000 unchanged files, on {kind}, ms"),
            &files,
        ),
    ])
}

pub(super) fn measure(hosts: &LabHosts, restic: &Path, rounds: u16) -> Outcome<Vec<Row>> {
    hosts.shell(
        1,
        &format!("'{FIXTURES}/backups/import-restic' '{}'", restic.display()),
    )?;
    run_client(
        hosts,
        "docker run -d --init --name files -v files:/files -l arpanet.node=node1 arpanet2-lab sleep infinity",
    )?;
    let path = hosts.docker(1, "volume inspect -f {{.Mountpoint}} files")?;
    let subject = Subject {
        hosts,
        restic,
        path,
    };
    subject.write(FILES)?;
    let creation = subject.plain("init")?;
    let [first, _, plain_first] = subject.back_up()?;

    let mut samples = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..rounds {
        subject.write(CHANGED_FILES)?;
        for (samples, value) in samples.iter_mut().zip(subject.back_up()?) {
            samples.push(value);
        }
    }
    let [own, pauses, plain] = samples;
    let plain_restore = subject.plain(&format!(
        "restore latest --verify --target {DIRECTORY}/copy"
    ))?;
    hosts.shell(1, &format!("rm -r {DIRECTORY}"))?;
    let restore = time(|| hosts.arpanet2(1, "backups restore files --volume copy"))?;
    let row = |title: &str, samples: &[f64], plain| {
        Row::new(title, samples).compared_with("plain restic", plain)
    };
    run_client(hosts, "docker rm -f files; docker volume rm files copy")?;
    hosts.arpanet2(1, "backups rm files --yes")?;
    let [database, files] = measure_pauses(hosts, rounds)?;
    Ok(vec![
        row("First backup, ms", &[first], creation + plain_first),
        row(
            &format!("Backup after a change of {CHANGED_FILES} files, ms"),
            &own,
            median(&plain),
        ),
        Row::new("Its pause, ms", &pauses),
        row("Restore into a new volume, ms", &[restore], plain_restore),
        database,
        files,
    ])
}
