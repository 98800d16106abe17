use super::*;

const START: u64 = 1_000_000;

fn nodes() -> [NodeAddr; 2] {
    ["0.1", "0.2"].map(|text| text.parse().unwrap())
}

fn failure(stage: Stage, retry_after: Option<u64>) -> Failure {
    let error = HttpsError::new(String::new(), String::new());
    Failure {
        stage,
        error,
        retry_after,
    }
}

/// Returns the seconds at which one node orders, if each validation fails. `address` gives the last byte of the name's address.
fn orders(seconds: u64, address: impl Fn(u64) -> u8) -> Vec<u64> {
    let (mut attempts, mut times, [node, _]) = (Attempts::default(), Vec::new(), nodes());
    for second in (0..seconds).step_by(10) {
        let (now, addresses) = (START + second, [[192, 0, 2, address(second)].into()].into());
        if attempts.is_turn_of(node, &[node], now) && attempts.is_due(Some(&addresses), now) {
            attempts.begin(node, addresses, now);
            attempts.fail(failure(Stage::Validation, None), &Queue::default(), now);
            times.push(second);
        }
    }
    times
}

#[test]
fn a_corrected_address_gets_its_order_at_once_at_any_time() {
    assert_eq!(orders(2_000, |_| 1), [0, 10, 40, 120, 1_020, 1_920]);
    for correction in (10..6_000).step_by(70) {
        let times = orders(correction + 1, |second| (second >= correction).into());
        assert_eq!(times.last(), Some(&correction));
    }
}

#[test]
fn no_pattern_of_addresses_exceeds_the_limits_of_lets_encrypt() {
    let times = orders(7_200, |second| (second / 10 % 2) as u8);
    for (earlier, time) in times.iter().enumerate() {
        assert!(earlier < 5 + (time / 720) as usize, "{times:?}");
    }
    // The second name is behind a CDN, which gives it a new address each minute.
    for address in [|_| 1, |second| (second / 60) as u8] {
        assert!(orders(300 * 86_400, address).len() < 1_152);
    }
}

#[test]
fn an_order_with_both_challenges_waits_until_the_issuer_accepts_two_failures() {
    let (mut attempts, [node, _], mut failures) = (Attempts::default(), nodes(), 0);
    for second in (0..7_200).step_by(10) {
        let (now, failed) = (START + second, || failure(Stage::Validation, None));
        attempts.hurry();
        if attempts.is_turn_of(node, &[node], now) {
            attempts.begin(node, BTreeSet::new(), now);
            let both = attempts.combine(failed(), &failed(), now);
            attempts.fail(both, &Queue::default(), now);
            failures += 2;
        }
        assert!(failures <= 5 + second / 720, "{failures} after {second} s");
    }
    assert_eq!(failures, 14);
}

#[test]
fn honours_retry_after_also_after_a_hurry() {
    let (mut attempts, all) = (Attempts::default(), nodes());
    attempts.fail(
        failure(Stage::Request, Some(START + 500)),
        &Queue::default(),
        START,
    );
    attempts.hurry();
    let turns = [499, 500].map(|second| attempts.is_turn_of(all[0], &all, START + second));
    assert_eq!((turns, attempts.next_order()), ([false, true], START + 500));
}

#[test]
fn one_node_orders_and_the_next_follows_if_that_is_down_or_offline() {
    let (mut attempts, all) = (Attempts::default(), nodes());
    let turns = |attempts: &Attempts, live: &[NodeAddr], now| {
        all.map(|node| attempts.is_turn_of(node, live, now))
    };
    assert_eq!(turns(&attempts, &all, START), [true, false]);
    attempts.begin(all[1], BTreeSet::new(), START);
    // The first node has returned during an order of the second one.
    assert_eq!(turns(&attempts, &all, START), [false, false]);
    assert_eq!(turns(&attempts, &all[..1], START), [true, false]);
    assert_eq!(
        turns(&attempts, &all, START + ORDER_SECONDS + 1),
        [true, false]
    );
    attempts.fail(failure(Stage::Connection, None), &Queue::default(), START);
    assert_eq!(turns(&attempts, &all, START), [false, true]);
}

#[test]
fn wrong_names_leave_orders_of_the_account_for_new_names_and_each_gets_retries() {
    const ORDER_INTERVAL: u64 = 36;
    for (count, orders) in [(25, 1), (25, 2), (100, 1), (200, 1)] {
        let (mut names, mut refilled) = (vec![Attempts::default(); count], 0);
        for now in (START..START + 86_400).step_by(5) {
            // A node runs eight orders at once.
            let due = (0..count).filter(|index| now >= names[*index].next_order());
            for index in Vec::from_iter(due.take(8)) {
                let mut attempts = std::mem::take(&mut names[index]);
                let queue = Queue::new(names.iter(), orders);
                attempts.fail(failure(Stage::Validation, None), &queue, now);
                names[index] = attempts;
                refilled = refilled.max(now) + orders * ORDER_INTERVAL;
            }
            let used = refilled.saturating_sub(now) / ORDER_INTERVAL;
            let limit = if now < START + 6 * 3_600 { 270 } else { 10 };
            assert!(used < limit, "{count} names have used {used} orders");
        }
        assert!(names.iter().all(|it| it.history.unwrap().failures >= 5));
    }
}
