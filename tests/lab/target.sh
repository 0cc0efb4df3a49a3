# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# The command line of tests/lab/vm and tests/lab/podman. A target defines its functions scenario_NAME, `show_context` for a failure,
# `tear_down`, and the variables `tools` and `scenario_seconds`, and then calls `main`.

packages=$(realpath -m "${PACKAGES:-$repo/target/packages}")
cache=${LAB_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/etcd-lab}
architecture=$(dpkg --print-architecture 2>/dev/null) || architecture=unknown
network=10.77.83 release=bookworm former='' bench='' work='' verdict=''

for file in steps machines member images; do
    # shellcheck source=/dev/null
    . "$repo/tests/lab/lib/$file.sh"
done

die() {
    echo "tests/lab/${0##*/}: $*" >&2
    exit 1
}

all_names() { compgen -A function scenario_ | sed s/^scenario_//; }

set_up() {
    [[ $EUID -eq 0 ]] || die "needs root: nothing was tested"
    local tool
    for tool in $tools; do
        type -P "$tool" >/dev/null || die "$tool is missing (packaging/deps ${0##*/}): nothing was tested"
    done
    [[ $(compgen -G "$packages/etcd-server_*_$architecture.deb" | wc -l) -eq 1 ]] ||
        die "$packages must have exactly one etcd-server_*_$architecture.deb: run make packages"
    work=$(mktemp -d /var/tmp/etcd-lab.XXXXXX)
    trap 'set +e; kill_jobs; tear_down; rm -rf --one-file-system "$work"' EXIT
    trap 'exit 1' INT TERM
}

run_tests() {
    local name began failed=0
    for name; do declare -F "scenario_$name" >/dev/null || die "no scenario $name; there are: $(all_names | xargs)"; done
    set_up
    for name; do
        began=$SECONDS
        isolated "$scenario_seconds" "scenario_$name"
        if [[ $verdict != PASS ]]; then
            failed=$((failed + 1))
            show_context
        fi
        kill_jobs
        tear_down
        echo "$verdict $name ($((SECONDS - began)) s)"
    done
    echo "$(($# - failed)) passed, $failed failed"
    [[ $failed -eq 0 ]]
}

main() {
    local asked=("${@:2}")
    case ${1:-help} in
    scenarios) all_names ;;
    test)
        declare -f | python3 "$repo/tests/lab/conditions.py"
        [[ ${#asked[@]} -gt 0 ]] || mapfile -t asked < <(all_names)
        run_tests "${asked[@]}"
        ;;
    --isolated) run_steps "${@:2}" ;;
    help | --help) sed -n '2,/^# shellcheck/s/^# \{0,1\}//p' "$0" | sed '$d' ;;
    *) die "unknown command $1; try help" ;;
    esac
}
