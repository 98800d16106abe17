//! The labels of jobs, and the container of a run.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::job::validate_name;
use arpanet_core::{Error as CoreError, label};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::calendar::Calendar;
use crate::docker::{Json, Labels, Settings, labels};
use crate::error::{Error, Result};

/// Each node stores the state of each job.
const MAX_JOBS: usize = 32;
/// The suffixes of a job's further labels.
pub const TIMEZONE: &str = "timezone";
pub const TIMEOUT: &str = "timeout";
/// The value of [`label::REVISION`] for the runs of a service of Compose.
pub const COMPOSE_REVISION: &str = "compose-job";
/// The labels of a service that its runs get. Any other one could make a proxy send them traffic.
#[rustfmt::skip]
const INHERITED_LABELS: [&str; 10] = [
    labels::PROJECT, labels::SERVICE, labels::WORKING_DIR, labels::CONFIG_FILES, labels::DISK_LIMIT,
    label::NET, label::NODE, label::SOCKET, label::SHAREABLE, label::DISPOSABLE,
];
/// The first words that only a shell knows.
#[rustfmt::skip]
const BUILTINS: [&str; 11] = [".", ":", "!", "cd", "command", "eval", "exec", "exit", "export", "set", "source"];

/// When a job runs, as its labels state that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timetable {
    pub schedule: String,
    pub timezone: String,
}

impl Timetable {
    pub fn calendar(&self) -> Result<Calendar> {
        Calendar::parse(&self.schedule)?.in_zone(&self.timezone)
    }
}

/// A job of a revision. `Debug` output hides its command.
#[derive(derive_more::Debug, Clone)]
pub struct Job {
    pub timetable: Timetable,
    pub timeout: Option<Duration>,
    /// The program and its arguments.
    #[debug(skip)]
    command: Vec<String>,
}

/// Iterates over the names of the labels of jobs that have a value.
pub fn label_names(all_labels: Labels<'_>) -> impl Iterator<Item = &str> {
    let names = all_labels.0.entries().map(|(name, _)| name.as_str());
    names.filter(move |name| name.starts_with(label::JOB_PREFIX) && all_labels.is_set(name))
}

/// Splits a line of a crontab into its schedule and its command.
fn split_line(line: &str) -> (String, &str) {
    // In a list of a Compose file, quotes become part of the value.
    let unquoted = |quote: char| line.strip_prefix(quote)?.strip_suffix(quote);
    let mut rest = unquoted('"').or(unquoted('\'')).unwrap_or(line).trim();
    let (count, mut fields) = (if rest.starts_with('@') { 1 } else { 5 }, Vec::new());
    while fields.len() < count && !rest.is_empty() {
        let (field, next) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
        fields.push(field);
        rest = next.trim_start();
    }
    (fields.join(" "), rest)
}

/// Whether a command has more than words and quotes.
fn needs_shell(command: &str) -> bool {
    let mut quote = None;
    command.chars().any(|letter| {
        match (quote, letter) {
            (None, '"' | '\'') => quote = Some(letter),
            (Some(open), _) if open == letter => quote = None,
            (Some('"'), _) => return "$`\\".contains(letter),
            (None, _) => return "|&;<>(){}$`\\*?[#~\n".contains(letter),
            _ => {}
        }
        false
    })
}

/// Returns the program and the arguments of a command. Plain words need no shell, which some images lack.
fn parse_command(text: &str) -> Result<Vec<String>> {
    // A crontab needs `\%` for each `%`.
    let text = text.replace("\\%", "%");
    let invalid = |problem: &str| {
        Error::invalid(problem).with_hint("write a line of a crontab without a user, such as 0 3 * * * python manage.py send_invoices")
    };
    let first_word = text.split_whitespace().next().unwrap_or_default();
    if Calendar::parse(&format!("* * * * {first_word}")).is_ok() {
        return Err(invalid("a schedule has 5 fields, and none for seconds"));
    }
    if !needs_shell(&text) {
        let words = shlex::split(&text).ok_or_else(|| invalid("the command has an open quote"))?;
        let program = words.first().filter(|program| !program.is_empty());
        let program = program.ok_or_else(|| invalid("the command is missing"))?;
        if !program.contains('=') && !BUILTINS.contains(&program.as_str()) {
            return Ok(words);
        }
    }
    Ok(vec!["/bin/sh".to_owned(), "-c".to_owned(), text])
}

fn parse_timeout(text: &str) -> Result<Duration> {
    let time = humantime::parse_duration(text).ok();
    let time = time.filter(|time| (1..=31 * 24 * 60 * 60).contains(&time.as_secs()));
    time.ok_or_else(|| {
        Error::invalid(format!("{:?} is no timeout", CoreError::sanitize(text)))
            .with_hint("use a duration from 1s to 31d, such as 30m")
    })
}

impl Job {
    /// Reads all jobs by their names. Fails for the first label of a job that is invalid, or has no effect.
    pub fn all(all_labels: Labels<'_>) -> Result<BTreeMap<String, Self>> {
        let mut jobs = BTreeMap::new();
        for full_name in label_names(all_labels) {
            let (suffix, shown) = (
                &full_name[label::JOB_PREFIX.len()..],
                CoreError::sanitize(full_name),
            );
            match suffix.split_once('.') {
                None => {
                    validate_name(suffix).map_err(|error| Error::from(error).context(shown))?;
                    jobs.insert(suffix.to_owned(), Self::parse(all_labels, full_name)?);
                }
                Some((name, TIMEZONE | TIMEOUT)) => {
                    if !all_labels.is_set(&format!("{}{name}", label::JOB_PREFIX)) {
                        return Err(Error::invalid(format!(
                            "{shown} has no effect without its job"
                        ))
                        .with_hint("correct the name of the job, or remove that label"));
                    }
                }
                Some(_) => {
                    return Err(Error::invalid(format!("{shown} is an unknown label"))
                        .with_hint("a job has the labels arpanet.job.NAME, arpanet.job.NAME.timezone and arpanet.job.NAME.timeout"));
                }
            }
        }
        if jobs.len() > MAX_JOBS {
            return Err(
                Error::invalid(format!("a service can have at most {MAX_JOBS} jobs"))
                    .with_hint("combine the commands that have the same schedule"),
            );
        }
        Ok(jobs)
    }

    /// Reads the job whose line is in the label with this name.
    fn parse(all_labels: Labels<'_>, name: &str) -> Result<Self> {
        let (zone_label, timeout_label) =
            (format!("{name}.{TIMEZONE}"), format!("{name}.{TIMEOUT}"));
        let option = |name| Some(all_labels.setting(name)).filter(|text| !text.is_empty());
        let (schedule, command) = split_line(all_labels.get(name).trim());
        let timezone = option(&zone_label).unwrap_or("UTC").to_owned();
        let calendar = Calendar::parse(&schedule).map_err(|error| error.context(name))?;
        (calendar.in_zone(&timezone)).map_err(|error| error.context(&zone_label))?;
        let timeout = option(&timeout_label).map(parse_timeout).transpose();
        Ok(Self {
            timetable: Timetable { schedule, timezone },
            timeout: timeout.map_err(|error| error.context(&timeout_label))?,
            command: parse_command(command).map_err(|error| error.context(name))?,
        })
    }

    /// Returns the settings of a run, given those of a replica and of its image. It has nothing by which it could get traffic, or start again.
    ///
    /// It counts as a command of the service API, also in a service of Compose. So Compose neither lists nor removes it.
    pub fn run_settings(&self, name: &str, mut settings: Settings, image: &Value) -> Settings {
        let revision = if settings.labels().is_applied() {
            "job"
        } else {
            COMPOSE_REVISION
        };
        settings.json["Labels"] = json!(settings.labels().select(&INHERITED_LABELS));
        settings.set_label(labels::JOB, name);
        settings.set_label(labels::ONE_OFF, "True");
        settings.set_label(labels::CONFIG_HASH, revision);
        settings.set_label(label::REVISION, revision);
        let own = Some(settings.json.field("Entrypoint")).filter(|own| !own.is_null());
        let mut command = &self.command[..];
        if ignores_arguments(own.unwrap_or(&image["Entrypoint"])) {
            *settings.json.field_mut("Entrypoint") = json!(command[..1]);
            command = &command[1..];
        }
        *settings.json.field_mut("Cmd") = json!(command);
        // The signal of a server can mean something else to the command, and process 1 ignores those that it does not handle.
        settings.json["StopSignal"] = "SIGTERM".into();
        let init = settings.json.field_mut("HostConfig").field_mut("Init");
        *init = init.as_bool().unwrap_or(true).into();
        settings.json["Healthcheck"] = json!({"Test": ["NONE"]});
        // Docker's DNS also resolves a host name.
        let dropped = ["Hostname", "MacAddress", "ExposedPorts", "Tty", "OpenStdin"];
        remove_fields(&mut settings.json, &dropped);
        let dropped = [
            "PortBindings",
            "PublishAllPorts",
            "RestartPolicy",
            "AutoRemove",
        ];
        remove_fields(settings.json.field_mut("HostConfig"), &dropped);
        let mut endpoints = settings.endpoints();
        for endpoint in endpoints.values_mut() {
            remove_fields(
                endpoint,
                &[
                    "Aliases",
                    "DNSNames",
                    "IPAMConfig",
                    "IPAddress",
                    "MacAddress",
                ],
            );
        }
        settings.set_endpoints(endpoints);
        settings
    }
}

/// Whether an entrypoint is a shell that would run its own script, or only the first word, in place of a command.
fn ignores_arguments(entrypoint: &Value) -> bool {
    let words = Vec::from_iter(entrypoint.texts());
    let is_shell = |word: &str| {
        ["sh", "ash", "bash", "dash"].contains(&word.rsplit('/').next().unwrap_or(word))
    };
    let takes_script =
        |word: &&str| word.starts_with('-') && !word.starts_with("--") && word.contains('c');
    let passes_on = |word: &&str| ["$@", "${@", "$*"].iter().any(|text| word.contains(text));
    let Some(shell) = words.iter().position(|word| is_shell(word)) else {
        return false;
    };
    let mut options = words[shell + 1..]
        .iter()
        .take_while(|word| word.starts_with('-'));
    options.any(takes_script) && !words.iter().any(passes_on)
}

fn remove_fields(object: &mut Value, names: &[&str]) {
    (object.object_mut()).retain(|name, _| !names.contains(&name.as_str()));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(line: &str) -> Result<Vec<String>> {
        let mut jobs = Job::all(Labels(&json!({"arpanet.job.nightly": line})))?;
        Ok(jobs.remove("nightly").unwrap().command)
    }

    #[test]
    fn a_run_keeps_each_entrypoint_that_can_start_its_command() {
        let jobs = Job::all(Labels(&json!({"arpanet.job.nightly": "@daily rake clean"}))).unwrap();
        let run = |own: Value, of_image: Value| {
            let (settings, image) = (
                Settings {
                    json: json!({"Entrypoint": own}),
                },
                json!({"Entrypoint": of_image}),
            );
            let json = jobs["nightly"]
                .run_settings("nightly", settings, &image)
                .json;
            json!([json["Entrypoint"], json["Cmd"]])
        };
        for kept in [
            json!(["/entrypoint.sh"]),
            json!(["sh", "/run.sh", "-c"]),
            json!(["sh", "-c", "exec \"$@\"", "--"]),
        ] {
            assert_eq!(
                run(kept.clone(), json!(["sh", "-c"])),
                json!([kept, ["rake", "clean"]])
            );
            assert_eq!(run(json!(null), kept), json!([null, ["rake", "clean"]]));
        }
        for replaced in [
            json!(["/bin/sh", "-c", "server"]),
            json!(["tini", "--", "bash", "-ec"]),
        ] {
            assert_eq!(run(json!(null), replaced), json!([["rake"], ["clean"]]));
        }
    }

    #[test]
    fn only_the_syntax_of_a_shell_needs_one() {
        for (line, words) in [
            ("0  3 * * *\trake db:clean\n", &["rake", "db:clean"][..]),
            (
                "\"@daily psql -c 'select $1; --'\"",
                &["psql", "-c", "select $1; --"],
            ),
            ("@daily date +%F \"+\\%T\"", &["date", "+%F", "+%T"]),
            (
                "@daily /app --days=3 \"it's\"",
                &["/app", "--days=3", "it's"],
            ),
        ] {
            assert_eq!(command(line).unwrap(), words);
        }
        for text in [
            "a && b",
            "echo \"$HOME\"",
            "rm /tmp/*",
            "A=1 b",
            "exit 3",
            "a\nb",
        ] {
            assert_eq!(
                command(&format!("@daily {text}")).unwrap(),
                ["/bin/sh", "-c", text]
            );
        }
        for line in [
            "@daily",
            "0 3 * * *",
            "0 0 3 * * * rake",
            "0 0 3 * * mon-fri rake",
            "@daily echo 'a",
        ] {
            assert!(command(line).is_err(), "{line}");
        }
    }
}
