#!/usr/bin/env bash
# Functions for `.ci/run`, which end its output with one line for all test runners: `N passed, N failed`.

# Has the output of each counted command.
logs=$(mktemp -d)
current_step=start

step() {
    current_step=$*
    printf '\n== %s (after %d s)\n' "$*" "$SECONDS"
}

# Runs a command, and adds the results of its tests to the totals. Needs the option pipefail.
counted() { "$@" 2>&1 | tee "$(mktemp "$logs/XXXXXX.tests")"; }

# Prints the numbers of the passed and the failed tests in these logs. Skipped tests count as neither.
sum_results() {
    awk '
        function number(pattern,    text) {
            text = match($0, pattern) ? substr($0, RSTART, RLENGTH) : ""
            return match(text, /[0-9]+/) ? substr(text, RSTART, RLENGTH) + 0 : 0
        }
        { gsub(/\033\[[0-9;]*m/, "") }
        # nextest repeats the output of each failed test, which has a result in the format of `cargo test`.
        /^ +Starting [0-9]+ tests? across / { nextest_log = FILENAME }
        /^test result: / && FILENAME != nextest_log { passed += number("[0-9]+ passed"); failed += number("[0-9]+ failed") }
        # A test can also time out, or fail to start. A cancelled run has "3/7 tests run".
        /^ +Summary \[.*\] [0-9\/]+ tests? run: / {
            passed += number("[0-9]+ passed"); failed += number("] [0-9]+") - number("[0-9]+ passed")
        }
        # The module unittest of Python.
        /^Ran [0-9]+ tests? in / { passed += $2 }
        /^(OK|FAILED) \(.*=[0-9]+\)$/ {
            failures = number("[(]failures=[0-9]+") + number("errors=[0-9]+")
            passed -= failures + number("skipped=[0-9]+"); failed += failures
        }
        END { print passed + 0, failed + 0 }
    ' "$@" </dev/null
}

# A step that fails without a failed test counts as one failure, so that "0 failed" always means success.
print_totals() {
    local passed failed
    shopt -s nullglob
    read -r passed failed < <(sum_results "$logs"/*.tests)
    rm -rf "$logs"
    if [ "$current_step" != "done" ]; then
        printf '\nerror: the step "%s" failed\n' "$current_step"
        [ "$failed" != 0 ] || failed=1
    fi
    echo "$passed passed, $failed failed"
}
trap print_totals EXIT
