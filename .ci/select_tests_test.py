"""Tests of select_tests.py and the lists of tests. Run them in the root of the repository."""

import re
import unittest
from fnmatch import filter as matching
from pathlib import Path

from select_tests import GROUPS, PATHS, ROTATION_PERIOD, git, select, select_since, to_filter


class SelectTests(unittest.TestCase):
    def test_the_table_names_only_groups_and_files_that_exist(self):
        files = git("ls-files").splitlines()
        for pattern, names in PATHS.items():
            self.assertTrue(matching(files, pattern), pattern)
            self.assertLessEqual(set(names), {*GROUPS, "all", "rotation"}, pattern)

    def test_the_quick_tests_exist(self):
        for line in Path(".ci/quick-tests.txt").read_text().splitlines():
            if line and not line.startswith("#"):
                module = Path("arpanet-cli/tests/lab", line.split("::")[0])
                files = [*module.parent.glob(f"{module.name}.rs"), *module.rglob("*.rs")]
                name = re.sub(r"::with_\w+$", "", line).split("::")[-1]
                self.assertTrue(any(f"fn {name}(" in it.read_text() for it in files), line)

    def test_a_text_selects_nothing(self):
        self.assertEqual(to_filter(select(["docs/concepts.md", "CHANGELOG.md"], 0)), "none()")

    def test_a_crate_selects_its_groups_and_its_own_tests(self):
        selection = select(["arpanet-ui/src/lib.rs"], 0)
        self.assertEqual(list(selection.groups), ["browser"])
        self.assertEqual(selection.own_tests, {"package(arpanet-ui)"})

    def test_a_module_of_the_lab_selects_itself(self):
        selection = select(["arpanet-cli/tests/lab/systemd/machine.rs"], 0)
        self.assertEqual(to_filter(selection), "(package(arpanet-cli) & test(/^systemd::/))")

    def test_an_unknown_path_or_base_selects_all(self):
        for path in ["Cargo.lock", "new/file.rs", "arpanet-cli/tests/lab/test_lab.rs"]:
            self.assertEqual(list(select([path], 0).groups), list(GROUPS), path)
        for base in ["", "0" * 40, "--all"]:
            self.assertEqual(list(select_since(base).groups), list(GROUPS), base)

    def test_consecutive_commits_rotate_through_all_groups(self):
        for path in ["arpanet-core/src/lib.rs", "arpanet-node/src/lib.rs"]:
            runs = [set(select([path], 7 + step).groups) for step in range(ROTATION_PERIOD)]
            self.assertEqual(set().union(*runs), set(GROUPS))
            self.assertNotIn(set(GROUPS), runs)


if __name__ == "__main__":
    unittest.main()
