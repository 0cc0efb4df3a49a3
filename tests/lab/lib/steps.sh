# shellcheck shell=bash disable=SC2034
# Runs scenarios so that a failing step cannot pass unnoticed.
#
# Any command that fails ends the scenario, also in a pipeline, a command substitution or a background job. Bash makes
# exceptions for conditions, hence these rules, which tests/lab/conditions.py enforces:
# - Write one step per statement, not `a && b`.
# - Write `! command || fail MESSAGE`, not `! command`.
# - Never call a helper with several steps in a condition or before `||`. Helpers call `fail` themselves.
# Mark a command that may fail with `|| :`.

# isolated SECONDS FUNCTION…: runs the functions, prints their failures, and sets verdict to PASS or FAIL.
# They get a process of their own, because a subshell would inherit a context in which errexit is ignored.
isolated() {
    local status=0
    rm -f "$work/finished"
    : >"$work/failures"
    timeout --kill-after=10 "$1" "$BASH" "$0" --isolated "$work" "$release" "${@:2}" </dev/null &
    process_group=$!
    wait $process_group || status=$?
    [[ $status -ne 124 ]] || echo "timed out after $1 s" >>"$work/failures"
    if [[ $status -eq 0 && -e $work/finished && ! -s $work/failures ]]; then
        verdict=PASS
    else
        verdict=FAIL
        [[ -s $work/failures ]] || echo "ended early with status $status" >"$work/failures"
        sed 's/^/    /' "$work/failures"
    fi
}

# Kills the servers and jobs that the last isolated process has left behind.
kill_jobs() {
    [[ -z ${process_group:-} ]] || kill -KILL -- "-$process_group" 2>/dev/null || :
    process_group=
}

# run_steps WORK RELEASE FUNCTION…: the isolated process. Failures go to a file, since a subshell's status is often discarded.
run_steps() {
    work=$1 release=$2 failures=$1/failures
    set -Eeuo pipefail
    shopt -s inherit_errexit
    trap 'on_error $? "$BASH_COMMAND"' ERR
    trap 'fail "interrupted"' TERM
    local step
    for step in "${@:3}"; do "$step"; done
    [[ -z $(jobs -rp) ]] || fail "a background job is still running, so its result is unknown"
    : >"$work/finished"
}

on_error() {
    # A failure in a subshell fails each of its callers too.
    [[ -s $failures ]] || record_failure "exit status $1: $2"
    exit 1
}

# fail MESSAGE: ends the scenario, from any context.
fail() {
    record_failure "$*"
    exit 1
}

record_failure() {
    local frame file line
    echo "$1" >>"$failures"
    for ((frame = 2; frame < ${#FUNCNAME[@]} - 2; frame++)); do
        file=${BASH_SOURCE[frame]} line=${BASH_LINENO[frame - 1]}
        echo "  at ${file#"${repo:-}"/}:$line: $(sed -n "${line}s/^ *//p" "$file")" >>"$failures"
    done
}

# assert_eq ACTUAL EXPECTED WHAT
assert_eq() { [[ $1 == "$2" ]] || fail "$3: '$1', expected '$2'"; }

# count GREP-ARGUMENT…: like grep -c, but zero is not a failure.
count() { grep -c "$@" || [[ $? -eq 1 ]]; }

note() { printf '    %s\n' "$*"; }
indent() { sed 's/^/    /'; }
ms_since() { echo $(((${EPOCHREALTIME/[.,]/} - ${1/[.,]/}) / 1000)); }
