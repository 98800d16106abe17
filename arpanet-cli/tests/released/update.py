#!/usr/bin/env python3
"""Adds the commands, settings, labels, routes and fields of a release to the lists.

Removes nothing. Usage: update.py COMMIT PROGRAM
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ENDPOINT = "services/arpanet-endpoint/src"
if len(sys.argv) != 3:
    sys.exit(__doc__)
commit, program = sys.argv[1:]


def source(path):
    return subprocess.check_output(["git", "-C", HERE, "show", f"{commit}:{path}"], text=True)


def describe(command, has_help=True):
    """Yields a command and its subcommands, with their flags, variables and values."""
    name = " ".join(["arpanet2", *command])
    yield name
    if not has_help:
        return
    text = subprocess.check_output(
        [program, *command, "--help"], text=True, env={**os.environ, "COLUMNS": "1000"}
    )
    for title, section in re.findall(r"^(\w[\w ]*):\n((?:(?: .*)?\n)*)", text, re.M):
        if title == "Examples" or title == "Global options" and command:
            continue
        if title not in ("Arguments", "Options", "Global options"):
            for subcommand in re.findall(r"^  ([a-z][\w-]*)", section, re.M):
                if subcommand != "help":
                    yield from describe([*command, subcommand])
            continue
        for position, entry in enumerate(
            re.split(r"^(?= {2,6}[-<\[])", section, flags=re.M)[1:], 1
        ):
            short, long = re.match(r" *(?:(-\w), )?(--[\w-]+)?", entry).groups()
            if long in ("--help", "--version") and command:
                continue
            argument = f"{name}: {long or position}"
            yield argument
            listed = re.findall(r"\[(?:possible values|aliases): (.*?)\]", entry, re.S)
            details = [short] if short else []
            details += ["$" + variable for variable in re.findall(r"\[env:\s+(\w+)=", entry)]
            details += re.findall(r"[\w-]+", " ".join(listed)) + re.findall(
                r"^ +- ([\w-]+)(?::|$)", entry, re.M
            )
            yield from (f"{argument} {detail}" for detail in details)


def commands():
    yield from describe([])
    hidden = re.findall(
        r"#\[command\(hide = true(.*)\)\]\n *(\w+)", source("arpanet-cli/src/args.rs")
    )
    for options, variant in hidden:
        yield from describe(
            [re.sub(r"\B[A-Z]", r"-\g<0>", variant).lower()], "disable_help_flag" not in options
        )


def routes():
    for path, methods in API["paths"].items():
        yield from (f"{method.upper()} {path}" for method in methods)


def peer_routes():
    """Yields the routes that an endpoint serves to other endpoints."""
    lines = subprocess.check_output(
        ["git", "-C", HERE, "grep", "-h", '" since ', commit, "--", f":/{ENDPOINT}"],
        text=True,
    )
    declared = re.findall(r'^ +([A-Z]+) "(.+)" since ', lines, re.M)
    # These two have no types, because one upgrades its connection, and the other is for clients.
    for method, path in [*declared, ("POST", "engine"), ("POST", "images/push")]:
        yield f"{method} /arpanet2/{path}"


def api_fields():
    """Yields the parameters of each route, and the fields and values of each schema."""
    for path, methods in API["paths"].items():
        for method, operation in methods.items():
            yield from (
                f"{method.upper()} {path}: {parameter['name']}"
                for parameter in operation.get("parameters", [])
            )
    for name, schema in API["components"]["schemas"].items():
        yield from (
            f"{name}: {field}" for field in [*schema.get("properties", {}), *schema.get("enum", [])]
        )


def labels():
    for path in "arpanet-core/src/label.rs", f"{ENDPOINT}/docker/labels.rs":
        yield from re.findall(r'const \w+: &str = "(arpanet\..+)"', source(path))


def pages():
    return re.findall(r'^    "(/.*)",$', source("clients/arpanet-ui/src/files.rs"), re.M)


API = json.loads(source("docs/reference/openapi.json"))
for file, lines in {
    "api-fields.txt": api_fields(),
    "commands.txt": commands(),
    "labels.txt": labels(),
    "pages.txt": pages(),
    "peer-routes.txt": peer_routes(),
    "routes.txt": routes(),
    "settings.txt": re.findall(
        r"^#(\w+ = .*)", source("arpanet-node/src/config/config.toml"), re.M
    ),
}.items():
    lines = list(lines)
    if not lines:
        sys.exit(f"error: found nothing for {file} in {commit}")
    known = (HERE / file).read_text().splitlines() if (HERE / file).exists() else []
    (HERE / file).write_text("".join(f"{line}\n" for line in sorted({*known, *lines})))
