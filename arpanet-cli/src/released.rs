//! Tests that the commands, flags, settings and labels of all releases still exist. Additions pass.
//!
//! The lists are in `tests/released`. After a release, `tests/released/update TAG PROGRAM` adds its names to them.
//! `tests/lab/released.rs` checks the routes and the JSON keys.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::label;
use arpanet_node::HostConfig;
use clap::Command;

/// Fails with the lines of a list for which `exists` returns `false`.
#[track_caller]
fn assert_all_exist(list: &str, exists: impl Fn(&str) -> bool) {
    assert!(!list.is_empty());
    let missing: Vec<_> = list.lines().filter(|line| !exists(line)).collect();
    assert!(missing.is_empty(), "released, but missing: {missing:#?}");
}

/// Adds the lines of a command and its subcommands, under all names. Positional arguments have their number as name.
fn describe(command: &Command, path: &str, lines: &mut BTreeSet<String>) {
    lines.insert(path.to_owned());
    for argument in command.get_arguments() {
        let longs = argument.get_long().into_iter();
        let longs = longs.chain(argument.get_all_aliases().unwrap_or_default());
        let mut names: Vec<_> = longs.map(|long| format!("--{long}")).collect();
        names.extend(argument.get_index().map(|index| index.to_string()));

        let shorts = argument.get_short().into_iter();
        let shorts = shorts.chain(argument.get_all_short_aliases().unwrap_or_default());
        let mut details: Vec<_> = shorts.map(|short| format!("-{short}")).collect();
        details.extend(
            argument
                .get_env()
                .map(|name| format!("${}", name.display())),
        );
        for value in argument.get_possible_values() {
            details.extend(value.get_name_and_aliases().map(str::to_owned));
        }
        details.extend(names.clone());
        for name in names {
            lines.extend(
                details
                    .iter()
                    .map(|detail| format!("{path}: {name} {detail}")),
            );
            lines.insert(format!("{path}: {name}"));
        }
    }
    for subcommand in command.get_subcommands() {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            describe(subcommand, &format!("{path} {name}"), lines);
        }
    }
}

#[test]
fn commands_and_flags_exist() {
    let (mut command, mut lines) = (crate::help::command(), BTreeSet::new());
    command.build();
    describe(&command, "arpanet2", &mut lines);
    let list = include_str!("../tests/released/commands.txt");
    assert_all_exist(list, |line| lines.contains(line));
}

#[test]
fn settings_are_accepted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let is_accepted = |line: &str| {
        std::fs::write(&file, line).unwrap();
        HostConfig::load(Some(file.path())).is_ok()
    };
    assert!(!is_accepted("unknown = 1"));
    assert_all_exist(include_str!("../tests/released/settings.txt"), is_accepted);
}

#[test]
fn labels_are_known() {
    let is_known = |name: &str| {
        let labels = BTreeMap::from([(name.to_owned(), "1".to_owned())]);
        let mut problems = label::parse(&labels, None).problems.into_iter();
        !problems.any(|problem| problem.contains("unknown label"))
    };
    assert!(!is_known("arpanet.unknown"));
    assert_all_exist(include_str!("../tests/released/labels.txt"), is_known);
}

#[test]
fn bench_names_its_replacement() {
    let cli = clap::Parser::parse_from(["arpanet2", "bench", "--quick", "--help"]);
    let error = crate::dispatch(cli).unwrap_err();
    assert!(error.to_string().contains("arpanet-bench"), "{error}");
}
