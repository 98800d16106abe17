use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;

fn revision(id: &str) -> StoredRevision {
    StoredRevision {
        id: id.to_owned(),
        number: 0,
        template: "0".repeat(64),
        generation: u64::MAX,
        image: "i".repeat(255),
        image_id: format!("sha256:{:064}", 0),
        deployed_at: 1 << 32,
        node: "255.254".parse().unwrap(),
        has_data: false,
        creator: None,
        image_nodes: Vec::new(),
    }
}

fn deployed(id: &str, replicas: u32) -> DesiredState {
    let mut state = DesiredState::new(&ServiceId::in_project("shop", "web"));
    state.push_revision(revision(id));
    state.reset_replicas(1..=replicas);
    state
}

#[test]
fn copies_merge_to_the_same_state_in_any_order() {
    for seed in 0..200 {
        let (mut random, mut copies) = (StdRng::seed_from_u64(seed), vec![deployed("first", 3); 4]);
        for step in 0..12 {
            let other = copies[random.random_range(0..4)].clone();
            let copy = &mut copies[random.random_range(0..4)];
            match random.random_range(0..7) {
                0 => copy.push_revision(revision(&step.to_string())),
                1 => copy.reset_replicas(1..=random.random_range(1..5)),
                2 => copy.set_run_state(random.random_range(1..4), RunState::Stopped(step)),
                3 => copy.set_run_state(random.random_range(1..4), RunState::Removed),
                4 => copy.remove(),
                _ => copy.merge(&other),
            }
        }
        let expected = merge_states(&copies);
        copies.shuffle(&mut random);
        assert_eq!(
            merge_states(copies.iter().chain(&copies)),
            expected,
            "{seed}"
        );
        assert!(
            copies
                .iter()
                .all(|copy| expected["shop/web"].includes(copy)),
            "{seed}"
        );
    }
}

#[test]
fn both_sides_of_a_partition_keep_their_changes_of_single_replicas() {
    let mut left = deployed("first", 3);
    let mut right = left.clone();
    left.set_run_state(1, RunState::Removed);
    right.set_run_state(2, RunState::Stopped(0));
    left.merge(&right);
    assert_eq!(
        [1, 2, 3].map(|number| left.run_state(number)),
        [None, Some(RunState::Stopped(0)), Some(RunState::Running)]
    );
}

#[test]
fn an_earlier_release_ends_all_but_the_history() {
    let earlier = deployed("first", 3);
    let mut state = earlier.clone();
    state.suspend();
    state.merge(&earlier);
    assert_eq!(
        (
            state.numbers().count(),
            state.history().len(),
            state.compare(&[])
        ),
        (0, 1, vec![])
    );
}

#[test]
fn the_largest_state_fits_into_a_record() {
    let mut state = deployed("first", 1_000);
    for id in ["second", "third", "fourth"] {
        state.push_revision(revision(id));
    }
    (1..=MAX_NUMBER).for_each(|number| state.set_run_state(number, RunState::Stopped(u32::MAX)));
    let caller = Caller::new("0.1".parse().unwrap(), CallerKind::Repair);
    state.versions.pending = Some(PendingRollout {
        revision: revision("fifth"),
        replicas: 200,
        caller,
    });
    let text = json!([state]).to_string();
    assert!(text.len() < 16 << 10, "{}", text.len());
    assert_eq!(
        serde_json::from_str::<Vec<DesiredState>>(&text).unwrap(),
        [state]
    );
}
