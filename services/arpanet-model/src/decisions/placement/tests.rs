use super::*;

/// node2 has the most free memory, and node3 the label `disk=ssd`.
fn nodes() -> Vec<Candidate> {
    let node = |number| Candidate::new(address(number), format!("node{number}"));
    let mut nodes: Vec<_> = (1..=3).map(node).collect();
    nodes[1].free_memory = 1;
    nodes[2].labels.insert("disk".into(), "ssd".into());
    nodes
}

fn address(number: u8) -> NodeAddr {
    format!("0.{number}").parse().unwrap()
}

fn constrained(text: &str) -> Result<Placement> {
    let needs = Needs {
        constraint: text.parse()?,
        ..Needs::default()
    };
    place(&needs, &nodes())
}

#[test]
fn spreads_by_service_and_then_by_free_memory() {
    let mut nodes = nodes();
    let mut order = Vec::new();
    for _ in 0..6 {
        let chosen = place(&Needs::default(), &nodes).unwrap().node;
        let node = nodes.iter_mut().find(|node| node.address == chosen);
        node.unwrap().instances += 1;
        nodes.reverse();
        order.push(chosen);
    }
    assert_eq!(order, [2, 1, 3, 2, 1, 3].map(address));
}

#[test]
fn accepts_constraints_as_people_type_them() {
    for (text, expected) in [
        ("", 2),
        ("Node3", 3),
        (" '0.1' ", 1),
        ("node1, node3", 1),
        ("!node2", 1),
        ("! node2,!node1,", 3),
        ("disk=ssd", 3),
        ("disk == ssd", 3),
        ("disk", 3),
        ("disk != ssd,!node2", 1),
        ("node1,node3,!disk=ssd", 1),
    ] {
        assert_eq!(constrained(text).unwrap().node, address(expected), "{text}");
    }
}

#[test]
fn rejects_unknown_and_malformed_constraints() {
    for text in [
        "node4",
        "!nod2",
        "dsk!=ssd",
        "=ssd",
        "!",
        "node1 node2",
        "disk>1",
    ] {
        let error = constrained(text).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{text}");
    }
    assert_eq!(
        constrained("disk=hdd").unwrap_err().kind(),
        ErrorKind::Conflict
    );
}

#[test]
fn follows_the_first_preference_that_fits() {
    let mut nodes = nodes();
    nodes[0].obstacle = Some("is drained".into());
    let prefer = |number| Preference::new(address(number), "is preferred".into());
    let needs = Needs {
        preferences: vec![prefer(1), prefer(3), prefer(2)],
        ..Needs::default()
    };
    let reason = place(&needs, &nodes).unwrap().reason;
    assert_eq!(reason, "node3 is preferred; node1 is drained");
}

#[test]
fn names_what_excluded_each_node() {
    let mut nodes = nodes();
    nodes[2].obstacle = Some("is down".into());
    let tie = |object: &str, number| Tie::new(object.into(), [address(number)].into());
    let needs = Needs {
        ties: vec![tie("the volume a", 1), tie("the volume b", 2)],
        ..Needs::default()
    };
    assert_eq!(
        place(&needs, &nodes).unwrap_err().to_string(),
        "no node fits the container: node1 does not have the volume b; node2 does not have the volume a; node3 is down"
    );
}
