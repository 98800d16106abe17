#!/bin/sh
# Starts the test program again, as the simulated router. Each test has a directory with links to this script and to the program.
directory=$(dirname "$0")
printf '%s\n' "$@" >"$directory/arguments"
# A program without the router rejects the argument, instead of running its tests.
ARPANET_FAKE_WEAVER="$directory" exec "$directory/program" --simulated-weave-router
