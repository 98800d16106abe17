use super::*;

/// Each letter is a running container of that group. One with a capital letter cannot move.
fn hosts(layout: &[&str]) -> Vec<Host> {
    let host = |(index, groups): (usize, &&str)| {
        let move_candidates = groups
            .chars()
            .enumerate()
            .map(|(number, group)| MoveCandidate {
                id: ContainerIdBuf(format!("{index}-{number}")),
                group: group.to_ascii_lowercase().into(),
                is_running: true,
                can_overlap: true,
                obstacle: group.is_uppercase().then(|| "it has data".to_owned()),
                ..MoveCandidate::default()
            });
        let address = format!("0.{}", index + 1).parse().unwrap();
        let mut host = Host::new(Candidate::new(address, index.to_string()));
        host.move_candidates = move_candidates.collect();
        host
    };
    layout.iter().enumerate().map(host).collect()
}

fn describe(planner: &Planner<'_>) -> String {
    let moves = planner.moves.iter().map(|planned| match &planned.to {
        Ok(to) => format!(
            "{}{}{}",
            String::from_iter(planned.party.iter().map(|member| &*member.group)),
            planned.from.name,
            to.name
        ),
        Err(reason) => format!("{}: {reason}", planned.party[0].group),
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
    hosts[0].move_candidates[3].demands.constraint = "!1".to_owned();
    hosts[0].move_candidates[4].demands.memory = 1 << 20;
    let mut planner = Planner::new(&hosts);
    planner.relocate(None, |node, _| node == hosts[0].candidate.address);
    let expected = "a02 a01 b: it has data c02 d: 1 has only 0 MiB of memory left, and 2 has only 0 MiB of memory left, and 3 is drained";
    assert_eq!(describe(&planner), expected);
    let orders = Vec::from_iter(planner.moves.iter().map(|planned| planned.starts_first));
    assert_eq!(orders, [true, true, false, false, false]);
}

#[test]
fn containers_with_a_common_volume_move_together_to_a_node_with_room() {
    let mut hosts = hosts(&["abcdEf", "", "x"]);
    for (movable, volumes) in hosts[0]
        .move_candidates
        .iter_mut()
        .zip(["1", "2", "12", "3", "3", "4"])
    {
        movable.volumes = volumes.chars().map(String::from).collect();
        movable.name.0 = movable.group.clone();
    }
    hosts[0].disk.volumes = ["1", "2", "4"]
        .map(|name| (name.to_owned(), 2 << 20))
        .into();
    (hosts[1].disk.room, hosts[2].disk.room) = (1 << 20, 5 << 20);
    let mut planner = Planner::new(&hosts);
    planner.relocate(None, |node, movable| {
        node == hosts[0].candidate.address && movable.group != "b"
    });
    let expected = "acb02 d: it shares a volume with e, and it has data e: it has data \
        f: 1 has disk space for only 1 of 2 MiB, and 2 has disk space for only 1 of 2 MiB";
    assert_eq!(describe(&planner), expected);
}
