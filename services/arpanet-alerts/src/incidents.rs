//! Decides when problems are reported, and when they are over. Without I/O.
//!
//! An *incident* is a problem together with its effects. A receiver gets one message at its beginning, and one at its end.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_client::alerts::AlertScope;
use arpanet_client::problems::{Problem, ProblemKind, Subject};
use arpanet_core::NodeAddr;

const DELAY: Duration = Duration::from_secs(60);
/// The time for the maintenance of a drained node.
const DRAINED_DELAY: Duration = Duration::from_secs(30 * 60);
/// An incident is over after this time without its problems. It is four times as long after each return, up to 32 minutes.
const QUIET_TIME: Duration = Duration::from_secs(30);
const MAX_RETURNS: u32 = 3;
/// A problem that comes after this time counts as new, and not as a return.
const MEMORY: Duration = Duration::from_secs(60 * 60);

/// The messages of the incidents that a receiver has got, by their keys.
pub(crate) type Reported = BTreeMap<String, Vec<String>>;

/// What a receiver has not got yet.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) begun: BTreeMap<String, Vec<Problem>>,
    pub(crate) ended: Reported,
}

impl Changes {
    pub(crate) fn is_empty(&self) -> bool {
        self.begun.is_empty() && self.ended.is_empty()
    }

    /// Returns what the end of the begun incidents will list.
    pub(crate) fn messages(&self) -> Reported {
        let messages = |problems: &[Problem]| {
            Vec::from_iter(problems.iter().map(|problem| problem.message.clone()))
        };
        Reported::from_iter(
            self.begun
                .iter()
                .map(|(key, problems)| (key.clone(), messages(problems))),
        )
    }
}

#[derive(Debug, Default)]
struct Incident {
    /// As they were last present.
    problems: Vec<Problem>,
    /// The time with problems. Short gaps do not reset it, so that a crash loop counts.
    present: Duration,
    absent: Duration,
    /// Whether it must be reported. That stays so if it ends while the receiver fails.
    is_due: bool,
    is_reported: bool,
    /// Whether it concerns only drained nodes.
    is_planned: bool,
    /// The number of times that it has been reported as over.
    returns: u32,
}

impl Incident {
    fn quiet_time(&self) -> Duration {
        QUIET_TIME * 4u32.pow(self.returns.min(MAX_RETURNS))
    }
}

/// The incidents of one receiver.
#[derive(Debug, Default)]
pub(crate) struct Incidents(BTreeMap<String, Incident>);

fn nodes(problem: &Problem) -> impl Iterator<Item = NodeAddr> {
    problem.subjects.iter().filter_map(Subject::node)
}

fn is_in(scope: &AlertScope, problem: &Problem) -> bool {
    let is_wanted = |project: &String| scope.projects.contains(project);
    *scope == AlertScope::default()
        || (scope.cluster && problem.projects.is_empty())
        || problem.projects.iter().any(is_wanted)
}

/// Returns the problems of a scope by the keys of their incidents. All that concern a failed node are effects of that.
pub(crate) fn group(problems: &[Problem], scope: &AlertScope) -> BTreeMap<String, Vec<Problem>> {
    let kinds = [
        ProblemKind::NodesDown,
        ProblemKind::NodesStopped,
        ProblemKind::EngineFailing,
    ];
    let causes = problems
        .iter()
        .filter(|problem| kinds.contains(&problem.kind));
    let failed = BTreeSet::from_iter(causes.filter_map(|problem| nodes(problem).next()));
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for problem in problems
        .iter()
        .filter(|problem| problem.degrades && is_in(scope, problem))
    {
        let key = match nodes(problem).find(|node| failed.contains(node)) {
            Some(node) => format!("node {node}"),
            None => format!(
                "{:?} {}",
                problem.kind,
                problem.subjects.first().map_or("", |first| &first.id)
            ),
        };
        groups.entry(key).or_default().push(problem.clone());
    }
    groups
}

impl Incidents {
    /// Takes the present problems, and the time since the last call. The result repeats until it is [confirmed](Self::confirm).
    pub(crate) fn observe(
        &mut self,
        mut present: BTreeMap<String, Vec<Problem>>,
        elapsed: Duration,
        drained: &BTreeSet<NodeAddr>,
        reported: &Reported,
    ) -> Changes {
        for key in present.keys().chain(reported.keys()) {
            self.0.entry(key.clone()).or_default();
        }
        let continuing = present
            .values()
            .flatten()
            .map(|problem| problem.message.clone());
        let continuing = BTreeSet::from_iter(continuing);
        // An incident that is nearly ready joins the message of another one. Both probably have the same cause.
        let (mut changes, mut is_ready) = (Changes::default(), false);
        for (key, incident) in &mut self.0 {
            // The quiet time begins with the report, which can be late, or come from the other side of a partition.
            if !std::mem::replace(&mut incident.is_reported, reported.contains_key(key))
                && incident.is_reported
            {
                incident.absent = Duration::ZERO;
            }
            match present.remove(key) {
                Some(problems) => {
                    incident.present += elapsed;
                    (incident.problems, incident.absent) = (problems, Duration::ZERO);
                }
                None => incident.absent += elapsed,
            }
            if incident.absent >= QUIET_TIME {
                incident.present = Duration::ZERO;
            }
            if let Some(messages) = reported.get(key) {
                incident.is_due = false;
                is_ready |= incident.absent >= incident.quiet_time();
                if incident.absent + QUIET_TIME / 2 >= incident.quiet_time() {
                    // An effect that outlasts its cause has become an incident of its own.
                    let over = messages.iter().filter(|text| !continuing.contains(*text));
                    changes.ended.insert(key.clone(), over.cloned().collect());
                }
                continue;
            }
            let mut affected = incident.problems.iter().flat_map(nodes).peekable();
            let is_planned =
                affected.peek().is_some() && affected.all(|node| drained.contains(&node));
            // A node can still be booting at its `undrain`, so the usual delay begins then.
            if std::mem::replace(&mut incident.is_planned, is_planned) && !is_planned {
                incident.present = Duration::ZERO;
            }
            let delay = if is_planned { DRAINED_DELAY } else { DELAY };
            let is_present = incident.absent.is_zero();
            incident.is_due |= is_present && incident.present >= delay;
            is_ready |= incident.is_due;
            if incident.is_due || (is_present && incident.present + DELAY / 2 >= delay) {
                changes.begun.insert(key.clone(), incident.problems.clone());
            }
        }
        self.0.retain(|key, incident| {
            incident.absent < MEMORY || incident.is_due || reported.contains_key(key)
        });
        if is_ready {
            changes
        } else {
            Changes::default()
        }
    }

    /// Notes that the receiver has got a message.
    pub(crate) fn confirm(&mut self, changes: &Changes) {
        for (key, incident) in &mut self.0 {
            if changes.ended.contains_key(key) {
                (incident.present, incident.returns) = (Duration::ZERO, incident.returns + 1);
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    /// Each subject has the form `KIND:ID`.
    pub(crate) fn problem(kind: &str, message: &str, subjects: &[&str]) -> Problem {
        let subjects = subjects.iter().map(|text| text.split_once(':').unwrap());
        let subjects = Vec::from_iter(subjects.map(|(kind, id)| json!({"kind": kind, "id": id})));
        let projects = Vec::from_iter(message.split_once('/').map(|(project, _)| project));
        let json = json!({"kind": kind, "level": "failure", "degrades": true, "message": message, "hint": "run `this`", "subjects": subjects, "projects": projects});
        serde_json::from_value(json).unwrap()
    }

    fn dead_node() -> Problem {
        problem("nodes_down", "node3", &["node:0.3"])
    }

    fn service(name: &str, node: &str) -> Problem {
        problem(
            "services_unavailable",
            name,
            &[&format!("service:{name}"), &format!("container:{node}/a")],
        )
    }

    /// A receiver whose node looks at the problems once a second.
    #[derive(Default)]
    struct Simulation {
        incidents: Incidents,
        reported: Reported,
        scope: AlertScope,
        drained: BTreeSet<NodeAddr>,
        is_failing: bool,
        second: u64,
        log: Vec<String>,
    }

    impl Simulation {
        fn run(&mut self, seconds: u64, problems: &[Problem]) -> &mut Self {
            for _ in 0..seconds {
                self.second += 1;
                let present = group(problems, &self.scope);
                let changes = self.incidents.observe(
                    present,
                    Duration::from_secs(1),
                    &self.drained,
                    &self.reported,
                );
                if !changes.is_empty() && !self.is_failing {
                    self.incidents.confirm(&changes);
                    let begun = changes
                        .begun
                        .values()
                        .flatten()
                        .map(|problem| format!(" +{}", problem.message));
                    let ended = changes
                        .ended
                        .values()
                        .flatten()
                        .map(|message| format!(" -{message}"));
                    self.log.push(format!(
                        "{}{}",
                        self.second,
                        String::from_iter(begun.chain(ended))
                    ));
                    self.reported
                        .retain(|key, _| !changes.ended.contains_key(key));
                    self.reported.extend(changes.messages());
                }
            }
            self
        }
    }

    #[test]
    fn a_dead_node_and_its_effects_give_one_message_and_its_return_another() {
        let (mut simulation, database) = (Simulation::default(), service("shop/db", "0.3"));
        simulation
            .run(
                70,
                &[dead_node(), database.clone(), service("shop/web", "0.3")],
            )
            // A failover ends one effect, and the database needs some time after the reboot.
            .run(130, &[dead_node(), database.clone()])
            .run(20, &[database])
            .run(300, &[]);
        assert_eq!(
            simulation.log,
            [
                "60 +node3 +shop/db +shop/web",
                "230 -node3 -shop/db -shop/web"
            ]
        );
    }

    #[test]
    fn a_short_problem_gives_none_but_a_crash_loop_does() {
        let (mut simulation, problems) = (Simulation::default(), [service("shop/web", "0.1")]);
        for _ in 0..5 {
            simulation.run(59, &problems).run(41, &[]);
        }
        for _ in 0..100 {
            simulation.run(10, &problems).run(5, &[]);
        }
        assert_eq!(simulation.log, ["585 +shop/web"]);
    }

    #[test]
    fn a_problem_that_keeps_returning_counts_as_one() {
        let mut simulation = Simulation::default();
        for _ in 0..20 {
            simulation.run(100, &[dead_node()]).run(100, &[]);
        }
        assert_eq!(
            simulation.run(100, &[]).log,
            ["60 +node3", "130 -node3", "260 +node3", "4020 -node3"]
        );
    }

    #[test]
    fn a_drained_node_has_half_an_hour() {
        let mut simulation = Simulation::default();
        simulation.drained.insert("0.3".parse().unwrap());
        simulation.run(
            2000,
            &[
                dead_node(),
                service("shop/db", "0.3"),
                service("blog/web", "0.1"),
            ],
        );
        assert_eq!(simulation.log, ["60 +blog/web", "1800 +node3 +shop/db"]);
    }

    #[test]
    fn an_undrained_node_has_a_minute_to_return() {
        let mut simulation = Simulation::default();
        simulation.drained.insert("0.3".parse().unwrap());
        simulation.run(100, &[dead_node()]).drained.clear();
        assert_eq!(simulation.run(100, &[dead_node()]).log, ["161 +node3"]);
    }

    #[test]
    fn an_effect_that_outlasts_its_cause_is_not_reported_as_over() {
        let (mut simulation, database) = (Simulation::default(), service("shop/db", "0.3"));
        simulation
            .run(100, &[dead_node(), database.clone()])
            .run(100, &[database]);
        assert_eq!(
            simulation.log,
            ["60 +node3 +shop/db", "130 +shop/db -node3"]
        );
    }

    #[test]
    fn a_scope_selects_the_cluster_or_projects() {
        let problems = [
            dead_node(),
            service("shop/db", "0.3"),
            service("blog/web", "0.1"),
        ];
        for (scope, expected) in [
            (json!({"cluster": true}), "60 +node3"),
            (json!({"projects": ["shop"]}), "60 +shop/db"),
        ] {
            let scope = serde_json::from_value(scope).unwrap();
            assert_eq!(
                Simulation {
                    scope,
                    ..Simulation::default()
                }
                .run(100, &problems)
                .log,
                [expected]
            );
        }
    }

    #[test]
    fn a_receiver_that_has_failed_gets_what_it_has_missed() {
        let mut simulation = Simulation {
            is_failing: true,
            ..Simulation::default()
        };
        simulation
            .run(100, &[dead_node()])
            .run(5000, &[])
            .is_failing = false;
        assert_eq!(simulation.run(100, &[]).log, ["5101 +node3", "5131 -node3"]);
    }

    #[test]
    fn the_alerts_of_both_sides_of_a_partition_end_together() {
        let (mut simulation, other_side) = (
            Simulation::default(),
            problem("nodes_down", "node2", &["node:0.2"]),
        );
        simulation.run(5, &[other_side]).run(100, &[dead_node()]);
        simulation
            .reported
            .insert("node 0.2".to_owned(), vec!["node2".to_owned()]);
        assert_eq!(
            simulation.run(100, &[]).log,
            ["65 +node3", "135 -node2 -node3"]
        );
    }

    #[test]
    fn the_next_sender_reports_only_the_end() {
        let mut simulation = Simulation::default();
        simulation.run(100, &[dead_node()]).incidents = Incidents::default();
        assert_eq!(
            simulation.run(100, &[dead_node()]).run(100, &[]).log,
            ["60 +node3", "230 -node3"]
        );
    }
}
