//! What real engines do with logs: a long log outlasts its container, and a logging driver sends lines elsewhere.

use super::project::{Compose, Project};
use crate::test_lab::{BINARY, assert_contains};
use crate::waiting::{TIMEOUT, wait_for_text, wait_for_within};

const GUIDE: &str = include_str!("../../../../../docs/guides/logs.md");
/// An engine needs several seconds to read them, and has them in several files.
const LINES: usize = 600_000;

fn keeps_a_long_log_whole(project: &Project) {
    let script = format!("seq {LINES}; printf '%040000d\\\\n' 7; sleep 600");
    let logging = "{options: {max-size: 10m, max-file: '10'}}";
    let settings = "image: arpanet2-lab, stop_signal: SIGKILL";
    let web = format!("{settings}, logging: {logging}, command: [sh, -c, \"{script}\"]");
    let file = format!(
        "name: long\nservices: {{web: {{{web}, scale: 2}}, idle: {{{settings}, command: sleep 600}}}}"
    );
    std::fs::write(project.path("long.yaml"), file).unwrap();
    project.run("node1", "docker compose -f long.yaml up -d");
    let ends = || {
        project
            .lab
            .try_arpanet2("node2", "logs long/web --tail 1")
            .out
            .matches("0007")
            .count()
    };
    wait_for_within("the end of the output", TIMEOUT * 6, ends, |count| {
        *count == 2
    });
    project.run(
        "node1",
        "docker stop long-web-1; docker rm long-web-1; docker rm -f long-web-2",
    );

    let search = format!(
        "{BINARY} logs long/web --grep '0000$|^1$|7$' --until 0 >found; grep -c ' | ' found; tail -n 1 found | wc -c"
    );
    let output = project.run("node3", &search);
    let numbers = Vec::from_iter(output.lines().map(|line| line.parse::<usize>().unwrap()));
    assert_eq!(numbers[0], 2 * (LINES / 10_000 + 1 + LINES / 10 + 1));
    assert!(numbers[1] > 40_000, "{output}");
}

fn sends_lines_as_the_guide_shows(project: &Project) {
    let (_, rest) = GUIDE.split_once("```yaml").unwrap();
    let example = rest.split("```").next().unwrap();
    let program = "image: arpanet2-lab\n    stop_signal: SIGKILL\n    command: [sh, -c, 'echo started $VERSION; sleep 600']";
    std::fs::write(
        project.path("compose.yaml"),
        example.replace("image: shop-web", program),
    )
    .unwrap();
    // No server listens yet.
    project.run("node2", "VERSION=1 docker compose up -d");
    project.run("node1", "setsid nc -dklu 514 >received 2>&1 &");
    wait_for_text(":514", || project.lab.run("node1", "ss -lun"));
    project.run("node2", "VERSION=2 docker compose up -d");
    let received = || std::fs::read_to_string(project.path("received")).unwrap();
    wait_for_text("started 2", received);
    assert_contains(&received(), &[" shop/web "]);
    let kept = project.lab.arpanet2("node3", "logs shop/web");
    assert_contains(&kept, &["v1 | started 1\n", "| started 2"]);
}

#[arpanet_live::needs(docker, current-docker, clients)]
#[test]
fn outlast_their_containers_with_any_readable_driver() {
    let project = Project::new(Compose::V2);
    keeps_a_long_log_whole(&project);
    sends_lines_as_the_guide_shows(&project);
}
