"""Tests of the last line of `.ci/run`. Scripts that print recorded results replace its tools."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

DOC_TESTS = """
test result: ok. 7 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.01s
test result: ok. 3 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s
"""
FAILED_TEST = "test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 9 filtered out"


def prints(text, code=0):
    return f"cat >&2 <<'END'\n{text}\nEND\nexit {code}"


def nextest(summary, failures=""):
    start = "    Starting 9 tests across 2 binaries (5 tests skipped)"
    return f"{start}\n{failures}\n     Summary [  61.204s] {summary}\n{failures}"


TOOLS = {
    "bin/id": "echo 0",
    "bin/cargo": "",
    "bin/cargo-nextest": "",
    "bin/git": "",
    "bin/micromamba": "",
    "bin/npm": "",
    "bin/python3": "",
    "bin/shellcheck": "",
    ".ci/packages": "",
    ".ci/downloads": "echo export ARPANET_PYTHON=python",
    ".ci/links": "",
    ".ci/python-checks": prints("Ran 5 tests in 0.312s\n\nOK"),
    ".ci/tests": 'case "$1" in --slow) exec slow ;; "") exec quick ;; esac',
    "bin/quick": prints(DOC_TESTS + nextest("200 tests run: 200 passed (2 slow), 5 skipped")),
    "bin/slow": prints(nextest("1 test run: 1 passed, 204 skipped")),
}


def run(tools, *arguments):
    """Returns the last line and the exit code of a run in which these tools differ."""
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        for path in [".ci", "bin", "packaging", "fixtures", "arpanet-cli", "clients/arpanet-ui"]:
            (root / path).mkdir(parents=True)
        for name in ["run", "cache.sh", "totals.sh"]:
            shutil.copy(Path(__file__).with_name(name), root / ".ci")
        for path, script in (TOOLS | tools).items():
            (root / path).write_text(f"#!/bin/sh\n{script}\n")
            (root / path).chmod(0o755)
        result = subprocess.run(
            [root / ".ci/run", *arguments],
            env={
                "PATH": f"{root}/bin:{os.environ['PATH']}",
                "HOME": directory,
                "TMPDIR": directory,
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=60,
        )
    return result.stdout.splitlines()[-1], result.returncode


class Totals(unittest.TestCase):
    def test_all_runners_and_levels_are_summed(self):
        self.assertEqual(run({}), ("216 passed, 0 failed", 0))

    def test_a_part_runs_alone(self):
        tools = {"bin/python3": "echo filter"}
        for part, passed in {"lints": 5, "quick": 210, "https": 1}.items():
            self.assertEqual(run(tools, part), (f"{passed} passed, 0 failed", 0), part)
        self.assertEqual(run({"bin/python3": "exit 1"}, "htps"), ("0 passed, 1 failed", 1))

    def test_an_empty_level_adds_nothing(self):
        slow = prints(nextest("0 tests run: 0 passed, 205 skipped"))
        self.assertEqual(run({"bin/slow": slow}), ("215 passed, 0 failed", 0))

    def test_each_failed_test_counts_once(self):
        summary = "9 tests run: 5 passed (1 leaky), 2 failed, 1 exec failed, 1 timed out, 5 skipped"
        slow = prints(nextest(summary, FAILED_TEST), 100)
        self.assertEqual(run({"bin/slow": slow}), ("220 passed, 4 failed", 100))

    def test_a_cancelled_level_counts_the_tests_that_have_run(self):
        slow = prints(nextest("4/9 tests run: 2 passed, 2 failed, 5 skipped"), 100)
        self.assertEqual(run({"bin/slow": slow}), ("217 passed, 2 failed", 100))

    def test_failed_doc_tests_count(self):
        output = f"{FAILED_TEST}\n{FAILED_TEST}\n" + nextest("9 tests run: 9 passed, 5 skipped")
        self.assertEqual(run({"bin/quick": prints(output, 101)}), ("14 passed, 2 failed", 101))

    def test_failed_and_skipped_tests_of_python_have_not_passed(self):
        checks = prints("Ran 9 tests in 0.1s\n\nFAILED (failures=2, errors=1, skipped=1)", 1)
        self.assertEqual(run({".ci/python-checks": checks}), ("5 passed, 3 failed", 1))

    def test_colours_are_ignored(self):
        summary = "\033[1m4\033[0m tests run: \033[1m4\033[0m \033[32;1mpassed\033[0m"
        self.assertEqual(run({"bin/slow": prints(nextest(summary))}), ("219 passed, 0 failed", 0))

    def test_a_step_that_fails_without_a_failed_test_is_one_failure(self):
        for tool, passed in {".ci/packages": 0, ".ci/downloads": 0, "bin/slow": 215}.items():
            self.assertEqual(run({tool: "exit 1"}), (f"{passed} passed, 1 failed", 1), tool)

    def test_no_message_of_the_downloads_follows_a_failed_lint(self):
        # The message comes when `.ci/run` has removed its logs, which is shortly before its end.
        downloads = 'while [ -e "$HOME"/tmp.* ]; do sleep 0.1; done; sleep 0.2; echo late >&2'
        tools = {".ci/downloads": downloads, "bin/cargo": "exit 101"}
        self.assertEqual(run(tools), ("0 passed, 1 failed", 101))

    def test_a_terminated_run_has_failed(self):
        self.assertEqual(run({".ci/links": "kill $PPID"}), ("0 passed, 1 failed", -15))


if __name__ == "__main__":
    unittest.main()
