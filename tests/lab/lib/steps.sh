# shellcheck shell=bash disable=SC2034,SC2154

# Each scenario runs in its own machine, named m1, and returns 1 at the first problem.
wrong() { say "    $*"; return 1; }
