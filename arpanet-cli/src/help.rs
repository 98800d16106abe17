//! The help texts: commands in groups, examples, shell completions, and manual pages.

use std::fmt::Write;
use std::path::Path;

use arpanet_core::{Error, ErrorKind, Result};
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches};
use clap_complete::Shell;
use itertools::Itertools;

use crate::args::Cli;
use crate::output::write_bytes;

/// The command that makes Docker's client use the cluster.
pub(crate) const SELECT_CONTEXT: &str = "docker context use arpanet2";
/// The command that deploys a compose file.
pub(crate) const COMPOSE_UP: &str = "docker compose up -d --build";

/// The commands that the main help describes, by heading. It lists all other commands only by name.
const EVERYDAY_COMMANDS: [(&str, &[&str]); 2] = [
    (
        "Applications",
        &[
            "status", "ui", "ps", "logs", "top", "exec", "why", "history", "rollback", "scale",
            "jobs", "backups", "https", "alerts",
        ],
    ),
    (
        "Hosts",
        &[
            "boot", "add-host", "nodes", "doctor", "move", "drain", "undrain", "upgrade", "forget",
        ],
    ),
];
/// Limits a line in the list of the other commands, so that it fits into 80 columns.
const MAX_NAMES_PER_LINE: usize = 5;

/// The groups of the reference and of the other commands in the main help, with examples. A command belongs to the group that has its examples.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Cluster",
        &[
            "setup --dry-run",
            "boot 0.1",
            "boot 0.1 --password-file password",
            "add-host root@192.168.8.121",
            "add-host root@192.168.8.121 --replace",
            "add-host ops@node4 --role client --address 4.22",
            "server 0.2 0.1 192.168.8.120",
            "client 4.22 0.1 192.168.8.120",
            "token create",
            "token create --role server --ttl 10m --uses 2",
            "token ls",
            "token rm 3f9c01d27be4",
            "rejoin",
            "rejoin 0.1 192.168.8.120 --password-file password",
            "start",
            "start --peer 192.168.9.7",
            "stop",
            "reset",
        ],
    ),
    (
        "Status",
        &[
            "status --json",
            "status --check",
            "doctor",
            "ui",
            "ui --listen 127.0.0.1:8000",
            "why web db",
            "why web db:5432",
            "why web https://example.com",
            "why 0.1 10.1.0.5",
            "why shop/web shop/db:5432",
            "why shop-web-1",
            "nodes",
            "events",
            "events --state --json",
            "addr 4.22",
        ],
    ),
    (
        "Containers",
        &[
            "run --net 10.1.0.0/16 --service web --port 80 --image nginx",
            "run --net shop --name test sleep 1h",
            "run -v data:/data -p 6379:6379 --memory 512m --cpus 0.5 --image redis",
            "run --node node2 --net shop --name web2 --image nginx",
            "ps",
            "ps --cluster",
            "exec web ls -l /",
            "exec -it shop/web sh",
            "logs --follow --tail 10 web",
            "logs --follow shop/web",
            "logs shop --since 2h --grep INV-4711 --timestamps",
            "logs shop/web --requests --status 5xx",
            "logs --service web",
            "logs shop/web --previous",
            "rm web db",
            "rm --node 0.2 web",
            "pull nginx:1",
            "pull --node node2 nginx:1",
            "push web:1",
            "push web:1 node2 node3",
            "attach web 10.2.0.0/16",
            "detach web 10.2.0.7",
        ],
    ),
    (
        "Services and networks",
        &[
            "services",
            "services web",
            "top",
            "top shop",
            "history shop",
            "history shop/web",
            "rollback shop",
            "rollback shop --to 4 --dry-run",
            "rollback shop --image-only",
            "rollback shop/web shop/worker",
            "rollback shop/db --to 2 --yes",
            "scale shop/web 4",
            "resolve web",
            "register db --ip 10.255.0.1 --port 5432",
            "deregister 0.1:db:10.255.0.1:5432",
            "networks",
            "networks create shop",
            "networks create back 10.1.0.0/16",
            "networks rm shop",
            "ingress",
            "https",
            "https ls --json",
            "https set --email ops@example.com",
            "https set --dns cloudflare --env-file dns.env",
            "https add wildcard.pem wildcard.key",
            "https rm '*.example.com'",
            "https retry",
        ],
    ),
    (
        "Maintenance",
        &[
            "upgrade ./arpanet2",
            "upgrade --all ./arpanet2 --user ops",
            "state save node1.tar",
            "state restore node1.tar",
            "jobs",
            "jobs ls shop",
            "jobs run shop/web/invoices",
            "backups",
            "backups ls shop",
            "backups ls shop/db",
            "backups create shop/db",
            "backups create shop",
            "backups restore shop/db",
            "backups restore shop --into staging",
            "backups restore shop/db --backup 4f2a9c1e --volume old-data",
            "backups decline shop/db",
            "backups check shop/db",
            "backups rm shop/db",
            "backups set --repository s3:https://s3.example.com/backups --env-file s3.env",
            "backups password",
            "alerts ls",
            "alerts add https://ntfy.sh/TOPIC --heartbeat https://hc-ping.com/UUID",
            "alerts add https://hooks.slack.com/services/SECRET --project shop",
            "alerts test",
            "alerts rm slack",
            "label node2 zone=a disk=ssd",
            "label node2 disk-",
            "drain 0.2",
            "drain node2 --move",
            "drain node2 --move --may-stay shop-db-1",
            "drain node1 --move --home node3 --dry-run",
            "undrain 0.2",
            "move shop-web-1 --to node3",
            "move shop/db --volumes",
            "volume export shop_data data.tar",
            "volume import shop_data data.tar --replace",
            "rebalance --dry-run",
            "failover on --grace 30s",
            "forget 0.3",
            "forget node3",
            "forget node3 --restore",
            "promote node2",
            "promote node2 --recover",
            "demote node2",
            "rekey",
            "passwd",
            "hide docker",
            "expose docker",
        ],
    ),
    (
        "Other programs",
        &[
            "docker 0.2 ps --all",
            "consul operator raft list-peers",
            "kv put paas/web 3",
            "kv get paas/web",
            "kv del paas/web",
            "kv ls paas/",
            "kv watch paas/",
            "kv lock paas/scheduler ./scheduler",
        ],
    ),
    (
        "Learn and test",
        &[
            "demo",
            "demo --ui",
            "lab up --hosts 3",
            "lab exec node1 arpanet2 boot 0.1",
            "lab engine restart node1",
            "lab cut node3 --from node1",
            "lab block node2 udp",
            "lab family node2 ipv6",
            "lab nat node2 symmetric",
            "lab heal",
            "lab kill node2",
            "lab readdress node2 192.168.8.200",
            "lab start node2",
            "lab status",
            "lab down",
            "completions bash > /etc/bash_completion.d/arpanet2",
            "man",
        ],
    ),
];

/// Parses the arguments of this process.
pub(crate) fn parse() -> Result<Cli, clap::Error> {
    let mut command = command();
    let matches: ArgMatches = command.try_get_matches_from_mut(std::env::args_os())?;
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// The description of the command line, with groups and examples.
pub(crate) fn command() -> Command {
    let command = Cli::command().mut_subcommands(|command| add_examples(command, ""));
    let header = *command.get_styles().get_header();
    let (everyday, others) = (describe_everyday_commands(&command), list_other_commands());
    let template = format!(
        "{header}Deploy with Docker Compose:{header:#}\n  \
        {SELECT_CONTEXT}     # on any host of the cluster\n  \
        {COMPOSE_UP}    # in the directory of your compose file\n\n\
        {{usage-heading}} {{usage}}\n\
        {everyday}\n\
        {header}Global options:{header:#}\n{{options}}\n\n\
        {header}Other commands:{header:#}\n{others}{{after-help}}"
    );
    command
        .help_template(template)
        .after_help("`arpanet2 COMMAND --help` describes a command.")
}

/// Formats a section for each group of everyday commands, with a line for each command.
fn describe_everyday_commands(root: &Command) -> String {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let mut text = String::new();
    for (title, names) in EVERYDAY_COMMANDS {
        let _ = writeln!(text, "\n{header}{title}:{header:#}");
        for name in names {
            let about = root.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(text, "  {literal}{name:<10}{literal:#}{about}");
        }
    }
    text
}

/// Formats the names of all commands that are not for everyday use, by group.
fn list_other_commands() -> String {
    let is_everyday = |name: &&str| EVERYDAY_COMMANDS.iter().any(|(_, all)| all.contains(name));
    let mut lines = Vec::new();
    for (title, examples) in GROUPS {
        let names = Vec::from_iter(command_names(examples).filter(|name| !is_everyday(name)));
        let mut label = format!("{title}:");
        for chunk in names.chunks(MAX_NAMES_PER_LINE) {
            lines.push(format!("  {label:<24}{}", chunk.join(", ")));
            label.clear();
        }
    }
    lines.join("\n")
}

/// Returns the names of the commands in these examples.
fn command_names(examples: &[&'static str]) -> impl Iterator<Item = &'static str> {
    let names = examples.iter().filter_map(|line| line.split(' ').next());
    names.dedup()
}

/// Adds the examples to a command and its subcommands. `parents` has the names of the commands above it, each followed by a space.
fn add_examples(command: Command, parents: &str) -> Command {
    let prefix = format!("{parents}{} ", command.get_name());
    let header = *command.get_styles().get_header();
    let examples = GROUPS
        .iter()
        .flat_map(|(_, examples)| *examples)
        .filter(|example| example.starts_with(&prefix) || **example == prefix.trim_end())
        .join("\n  arpanet2 ");
    if examples.is_empty() {
        return command;
    }
    let text = format!("{header}Examples:{header:#}\n  arpanet2 {examples}");
    command
        .after_help(text)
        .mut_subcommands(|command| add_examples(command, &prefix))
}

/// `arpanet2 completions SHELL`
pub(crate) fn print_completions(shell: Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "arpanet2", &mut script);
    write_bytes(std::io::stdout(), &script).map(drop)
}

/// `arpanet2 man`: prints the main page, or writes all pages to a directory.
pub(crate) fn print_manual(directory: Option<&Path>) -> Result<()> {
    let mut page = Vec::new();
    let written = match directory {
        Some(directory) => std::fs::create_dir_all(directory)
            .and_then(|()| clap_mangen::generate_to(command(), directory)),
        None => clap_mangen::Man::new(command()).render(&mut page),
    };
    written.map_err(|source| {
        Error::new(ErrorKind::Internal, "could not write the manual").with_source(source)
    })?;
    write_bytes(std::io::stdout(), &page).map(drop)
}

#[cfg(test)]
mod tests {

    use clap::Parser;

    use super::*;

    #[test]
    fn every_command_is_in_one_group_and_has_a_valid_example() {
        let command = command();
        let visible = || command.get_subcommands().filter(|it| !it.is_hide_set());
        let grouped = GROUPS.iter().flat_map(|(_, lines)| command_names(lines));
        itertools::assert_equal(grouped.sorted(), visible().map(Command::get_name).sorted());
        for command in visible().chain(visible().flat_map(Command::get_subcommands)) {
            assert!(command.get_after_help().is_some(), "{command}");
        }
        for example in GROUPS.iter().flat_map(|(_, examples)| *examples) {
            let words = example.split(' ').take_while(|word| *word != ">");
            let parsed = Cli::try_parse_from(["arpanet2"].into_iter().chain(words));
            assert!(parsed.is_ok(), "{example}: {}", parsed.unwrap_err());
        }
    }

    /// Formats the help of a command as a section of the reference.
    fn section(heading: &str, name: &str, command: &Command) -> String {
        let command = command.clone().bin_name(name).term_width(120);
        let mut command = command
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .mut_args(|argument| {
                let has_variable = argument.get_env().is_some();
                argument.hide_env_values(has_variable)
            });
        let help = command.render_long_help().to_string();
        let help = help.lines().map(str::trim_end).join("\n");
        format!("\n{heading} {name}\n\n```text\n{help}\n```\n")
    }

    #[test]
    fn reference_matches_the_help() {
        const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md");
        const MARKER: &str = "<!-- `just cli-reference` generates the rest of this page. -->\n";
        let page = std::fs::read_to_string(PATH).unwrap();
        let (introduction, _) = page.split_once(MARKER).unwrap();
        let root = command();
        let mut expected = format!("{introduction}{MARKER}{}", section("##", "arpanet2", &root));
        for (title, examples) in GROUPS {
            expected += &format!("\n## {title}\n");
            for name in command_names(examples) {
                let command = root.find_subcommand(name).unwrap();
                expected += &section("###", &format!("arpanet2 {name}"), command);
                for nested in command.get_subcommands() {
                    expected += &section("####", &format!("arpanet2 {name} {nested}"), nested);
                }
            }
        }
        match std::env::var_os("ARPANET_UPDATE_DOCS") {
            Some(_) => std::fs::write(PATH, expected).unwrap(),
            None => assert!(page == expected, "outdated: run `just cli-reference`"),
        }
    }

    #[test]
    fn begins_with_the_deploy_of_the_readme_and_ends_with_the_rare_commands() {
        let help = command().render_help().to_string();
        let readme = include_str!("../../README.md");
        let lines = Vec::from_iter(help.lines().map(str::trim));
        for (line, step) in lines[1..].iter().zip([SELECT_CONTEXT, COMPOSE_UP]) {
            assert!(line.starts_with(step) && readme.contains(step), "{step}");
        }
        let titles = ["Applications", "Hosts", "Global options", "Other commands"];
        let positions = titles.map(|title| help.find(&format!("\n{title}:\n")).unwrap());
        assert!(positions.is_sorted(), "{help}");
    }

    #[test]
    fn lists_each_command_once() {
        let (root, others) = (command(), list_other_commands());
        let lists = others.lines().filter_map(|line| line.rsplit(':').next());
        let mut listed = Vec::from_iter(lists.flat_map(|list| list.split(',')).map(str::trim));
        for (_, names) in EVERYDAY_COMMANDS {
            listed.extend(names);
        }
        listed.sort_unstable();
        let visible = root.get_subcommands().filter(|it| !it.is_hide_set());
        itertools::assert_equal(listed, visible.map(Command::get_name).sorted());
        assert!(others.lines().all(|line| line.len() <= 80), "{others}");
    }
}
