//! Measures the page in headless Chromium, with 200 simulated nodes and 5,000 containers. Prints the table of `docs/performance.md`.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

#[allow(dead_code)]
#[path = "../tests/ui/simulated_agent.rs"]
mod simulated_agent;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use arpanet_test_support::browser::Browser;
use simulated_agent::{CONTAINERS_PER_NODE, SimulatedAgent, container_events};

const NODES: usize = 200;
const SAMPLES: usize = 15;
const EVENT_INTERVAL: Duration = Duration::from_millis(10);
const BACKSPACE: &str = "\u{e003}";

/// Resolves after the first frame with the map, to the time since the navigation has started.
const LOAD_TIME: &str = "new Promise(resolve => { const poll = () => document.querySelector('.node') \
    ? setTimeout(() => resolve(performance.now())) : requestAnimationFrame(poll); requestAnimationFrame(poll); })";
/// Records the time from an input to the next frame. Chromium reports those of at least 16 ms.
const OBSERVE_INPUT: &str = "new PerformanceObserver(list => window.slowest = Math.max(window.slowest, \
    ...list.getEntries().map(it => it.duration))).observe({type: 'event', durationThreshold: 16})";

fn main() {
    let browser = Browser::start();
    println!(
        "| | median, ms | slowest, ms | compared with | its median, ms | ratio |\n| --- | ---: | ---: | --- | ---: | ---: |"
    );
    let (small, large) = (SimulatedAgent::start(3), SimulatedAgent::start(NODES));
    let load = |agent: &SimulatedAgent| {
        sample(|| {
            browser.open("about:blank");
            browser.open(&agent.url);
            browser.evaluate(LOAD_TIME).as_f64().unwrap()
        })
    };
    let reference = load(&small);
    print_row(
        "Until the map is drawn",
        &with_events(&large, || load(&large)),
        "3 nodes, no events",
        &reference,
    );

    browser.evaluate(OBSERVE_INPUT);
    let compare = |title: &str, measure: &dyn Fn() -> f64| {
        let quiet = sample(measure);
        print_row(
            title,
            &with_events(&large, || sample(measure)),
            "no events",
            &quiet,
        );
    };
    compare("A click that recolours the map", &|| {
        input_time(&browser, || browser.click(".switch a:not([aria-current])"))
    });
    compare("From an event to the map", &|| event_time(&browser, &large));
    browser.press("/app");
    compare("A key in the search field", &|| {
        input_time(&browser, || browser.press(&format!("1{BACKSPACE}")))
    });
}

/// Returns sorted samples.
fn sample(measure: impl Fn() -> f64) -> Vec<f64> {
    let mut samples: Vec<f64> = (0..SAMPLES).map(|_| measure()).collect();
    samples.sort_by(f64::total_cmp);
    samples
}

fn print_row(title: &str, samples: &[f64], name: &str, reference: &[f64]) {
    let (median, slowest, reference) = (
        samples[SAMPLES / 2],
        samples[SAMPLES - 1],
        reference[SAMPLES / 2],
    );
    println!(
        "| {title} | {median:.0} | {slowest:.0} | {name} | {reference:.0} | {:.1} |",
        median / reference
    );
}

fn input_time(browser: &Browser, input: impl Fn()) -> f64 {
    browser.evaluate("window.slowest = 16");
    input();
    let slowest =
        browser.evaluate("new Promise(resolve => setTimeout(() => resolve(window.slowest), 700))");
    slowest.as_f64().unwrap()
}

/// Lets the first container fail and recover, and returns the mean of both delays.
fn event_time(browser: &Browser, agent: &SimulatedAgent) -> f64 {
    let started = Instant::now();
    for (is_passing, class) in [(false, "failure"), (true, "ok")] {
        container_events(0, is_passing)
            .into_iter()
            .for_each(|event| agent.send(event));
        let tile = format!("document.querySelector('.tile.{class}[href$=\"/app0-1\"]')");
        browser.evaluate(&format!("new Promise(resolve => {{ const poll = () => {tile} ? resolve() : requestAnimationFrame(poll); poll(); }})"));
    }
    started.elapsed().as_secs_f64() * 1e3 / 2.0
}

/// Runs a measurement during 100 events per second, in which containers on all nodes fail and recover.
fn with_events<T>(agent: &SimulatedAgent, measure: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    thread::scope(|threads| {
        threads.spawn(|| {
            let (started, mut sent) = (Instant::now(), 0);
            let numbers = (0..).map(|step| 1 + step * 37 % (NODES * CONTAINERS_PER_NODE - 1));
            for number in numbers.take_while(|_| !is_done.load(Ordering::Relaxed)) {
                for event in [false, true]
                    .into_iter()
                    .flat_map(|is_passing| container_events(number, is_passing))
                {
                    agent.send(event);
                    sent += 1;
                    thread::sleep((EVENT_INTERVAL * sent).saturating_sub(started.elapsed()));
                }
            }
        });
        let _stop = scopeguard::guard((), |()| is_done.store(true, Ordering::Relaxed));
        measure()
    })
}
