use super::*;

/// Each letter is a running container of that group. One with a capital letter cannot move.
fn hosts(layout: &[&str]) -> Vec<Host> {
    let host = |(index, groups): (usize, &&str)| {
        let residents = groups.chars().enumerate().map(|(number, group)| Resident {
            id: format!("{index}-{number}"),
            group: group.to_ascii_lowercase().into(),
            is_running: true,
            can_overlap: true,
            obstacle: group.is_uppercase().then(|| "it has data".to_owned()),
            ..Resident::default()
        });
        Host {
            candidate: Candidate::new(
                format!("0.{}", index + 1).parse().unwrap(),
                index.to_string(),
            ),
            architecture: "amd64".to_owned(),
            residents: residents.collect(),
        }
    };
    layout.iter().enumerate().map(host).collect()
}

fn describe(planner: &Planner<'_>) -> String {
    let moves = planner.moves.iter().map(|it| match &it.to {
        Ok(to) => format!("{}{}{}", it.resident.group, it.from.name, to.name),
        Err(reason) => format!("{}: {reason}", it.resident.group),
    });
    Vec::from_iter(moves).join(" ")
}

#[test]
fn a_rebalance_moves_no_more_than_it_must() {
    for (layout, expected) in [
        (&["ab", "ab", "a"][..], ""),
        (&["aa", "a", ""], "a02"),
        (&["aaab", "aaac", ""], "a12 a02"),
        (&["abcd", "", ""], "a01 b02"),
        (&["ABCd", "", ""], "d01"),
        (&["AAA", "b", ""], ""),
        (&["aBCD", "a"], ""),
    ] {
        let hosts = hosts(layout);
        let mut planner = Planner::new(&hosts);
        planner.rebalance();
        let sorted =
            |text: &str| std::collections::BTreeSet::from_iter(text.split(' ').map(str::to_owned));
        assert_eq!(sorted(&describe(&planner)), sorted(expected), "{layout:?}");
    }
}

#[test]
fn an_evacuation_spreads_replicas_and_names_each_cause() {
    let mut hosts = hosts(&["aaBcd", "a", "", ""]);
    hosts[3].candidate.obstacle = Some("is drained".to_owned());
    hosts[0].residents[3].constraint = "!1".to_owned();
    hosts[0].residents[4].memory = 1 << 20;
    let mut planner = Planner::new(&hosts);
    planner.relocate(None, |node, _| node == hosts[0].candidate.address);
    let expected = "a02 a01 b: it has data c02 d: 1 has only 0 MiB of memory left, and 2 has only 0 MiB of memory left, and 3 is drained";
    assert_eq!(describe(&planner), expected);
    let orders = Vec::from_iter(planner.moves.iter().map(|it| it.starts_first));
    assert_eq!(orders, [true, true, false, false, false]);
}
