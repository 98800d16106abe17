#!/usr/bin/env python3
"""Prints a filter for nextest with the slow tests that the changes since a commit concern.

Usage: select_tests.py [BASE [MINUTES]]. Without a known base, it selects all groups.
Groups that do not fit into the minutes are postponed.
Standard error gets the reasons, and the second line of the output has the postponed groups.
BASE can be followed by the groups that its own run has postponed, as in "COMMIT vm hosts".

select_tests.py --group NAME prints the filter of one group, and --groups all their names in JSON.
"""

import json
import re
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

TABLE = tomllib.loads(Path(__file__).with_name("test-groups.toml").read_text())
GROUPS: dict[str, str] = TABLE["groups"]
FULL_ONLY: str = TABLE["full-only"]
PATHS: dict[str, list[str]] = TABLE["paths"]
MINUTES: dict[str, int] = TABLE["minutes"]
# A rotation runs one of this many groups.
ROTATION_PERIOD = 3


@dataclass
class Selection:
    # The first reason for each group.
    groups: dict[str, str] = field(default_factory=dict)
    # Filters for the tests of changed crates and of changed modules of the lab.
    own_tests: set[str] = field(default_factory=set)
    # The groups that should run, but do not fit into the time.
    postponed: list[str] = field(default_factory=list)


def own_tests(path: str) -> str | None:
    if found := re.match(r"testing/arpanet-e2e/tests/lab/(\w+)", path):
        return f"(package(arpanet-e2e) & test(/^{found[1]}::/))"
    # nextest rejects the name of a crate that the change has removed.
    for crate in Path(path).parents[:-1]:
        if crate.name != "fuzz" and (crate / "Cargo.toml").exists():
            return f"package({crate.name})"
    return None


def select(paths: list[str], commit_number: int) -> Selection:
    selection = Selection()
    rotates = False
    for path in paths:
        rows = [names for pattern, names in PATHS.items() if fnmatchcase(path, pattern)]
        names = {name for row in rows for name in row} if rows else {"all"}
        rotates |= "rotation" in names
        for group in GROUPS:
            if group in names or "all" in names:
                selection.groups.setdefault(group, path)
        if tests := own_tests(path):
            selection.own_tests.add(tests)
    for number, group in enumerate(GROUPS, start=commit_number):
        if rotates and number % ROTATION_PERIOD == 0:
            selection.groups.setdefault(group, "rotation")
    return selection


def fit(selection: Selection, overdue: list[str], minutes: float) -> None:
    """Adds the groups that an earlier run has postponed, and postpones those that do not fit."""
    for group in set(overdue) & set(GROUPS):
        selection.groups.setdefault(group, "an earlier run has postponed it")
    for group in sorted(MINUTES, key=lambda group: group not in overdue):
        if group in selection.groups and MINUTES[group] <= minutes:
            minutes -= MINUTES[group]
        elif selection.groups.pop(group, None):
            selection.postponed.append(group)


def to_filter(selection: Selection) -> str:
    """A test belongs to the first group that matches it."""
    parts, left_out = sorted(selection.own_tests), [FULL_ONLY]
    earlier = "none()"
    for group, tests in GROUPS.items():
        if group in selection.groups:
            parts.append(f"(({tests}) - ({earlier}))")
        elif group in selection.postponed:
            left_out.append(f"(({tests}) - ({earlier}))")
        earlier += f" | {tests}"
    return f"({' | '.join(parts)}) - ({' | '.join(left_out)})" if parts else "none()"


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], text=True, stderr=subprocess.DEVNULL)


def select_since(base: str) -> Selection:
    try:
        commit = git("rev-parse", "--verify", "--end-of-options", f"{base}^{{commit}}").strip()
    except subprocess.CalledProcessError:
        return Selection(dict.fromkeys(GROUPS, "the base is unknown"))
    paths = git("diff", "--name-only", "--no-renames", "-z", commit)
    paths += git("ls-files", "--others", "--exclude-standard", "-z")
    return select(paths.split("\0")[:-1], int(git("rev-list", "--count", "HEAD")))


def main() -> None:
    if sys.argv[1:] in (["-h"], ["--help"]):
        print(__doc__, end="")
        return
    if sys.argv[1:] == ["--groups"]:
        print(json.dumps(list(GROUPS)))
        return
    if sys.argv[1:2] == ["--group"]:
        name = " ".join(sys.argv[2:])
        if name not in GROUPS:
            sys.exit(f"error: there is no group {name!r}\nhint: the groups are {', '.join(GROUPS)}")
        print(to_filter(Selection({name: "requested"})))
        return
    base, *overdue = " ".join(sys.argv[1:2]).split() or [""]
    selection = select_since(base)
    fit(selection, overdue, float(sys.argv[2] if len(sys.argv) > 2 else "inf"))
    for group in GROUPS:
        reason = selection.groups.get(group)
        absence = "postponed, for lack of time" if group in selection.postponed else "left out"
        print(f"{group:<14}" + (f"runs: {reason}" if reason else absence), file=sys.stderr)
    if len(selection.groups) < len(GROUPS):
        for tests in sorted(selection.own_tests):
            print(f"{'also':<14}runs: {tests}", file=sys.stderr)
    print(f"{'full-only':<14}left out: .ci/tests --full runs {FULL_ONLY}", file=sys.stderr)
    print(to_filter(selection))
    print(*selection.postponed)


if __name__ == "__main__":
    main()
