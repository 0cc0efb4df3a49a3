"""Deletes something, brings it back, and checks that it stays."""

import random
import time
from dataclasses import dataclass
from enum import StrEnum

from clients import Operator, Watcher
from control_plane import Api, ControlPlane, becomes_true, wait_for
from objects import (
    CHAINED,
    CLAIMS,
    CONFIG_MAPS,
    DATABASES,
    DEFINITIONS,
    DEPLOYMENTS,
    NAME,
    NAMESPACE,
    PODS,
    REPLICAS,
    STATEFUL_SETS,
    Objects,
    create_chains,
    create_namespace,
    define,
    list_objects,
    wait_for_collector,
    with_dependents,
)

LARGE_OBJECTS = 5000
SMALL_OBJECTS = (300, 600)
OBJECT_BYTES_MEAN = 10_000
QUIET_SECONDS = 3
REACTION_SECONDS_MAX = 60
LISTED_FAULTS_MAX = 10
EVERYTHING = "*.*"


@dataclass(frozen=True)
class Victim:
    name: str
    path: str
    # Below the API server's prefix.
    key: str
    # The path of the object that owns the generated ones.
    root: str


TEAM = Victim("the namespace", NAMESPACE, f"namespaces/{NAME}", NAMESPACE)
DATABASE = Victim("a database", f"{DATABASES}/db", f"example.org/databases/{NAME}/db", f"{DATABASES}/db")
DEPLOYMENT = Victim("a deployment", f"{DEPLOYMENTS}/web0", f"deployments/{NAME}/web0", f"{DEPLOYMENTS}/web0")
RELEASE = Victim("a config map", f"{CONFIG_MAPS}/release", f"configmaps/{NAME}/release", f"{CONFIG_MAPS}/release")
DEFINITION = Victim(
    "the definition of databases",
    f"{DEFINITIONS}/databases.example.org",
    "apiextensions.k8s.io/customresourcedefinitions/databases.example.org",
    DATABASE.path,
)


class Way(StrEnum):
    REVISION = "--revision"
    UNDELETE = "--undelete"
    UNDO = "--undo"
    IMPORT = "import"


@dataclass(frozen=True)
class Scenario:
    victim: Victim
    way: Way
    propagation: str = "Background"
    encrypted: str | None = None
    prefix: str = "/registry"
    has_election: bool = True
    is_large: bool = False


# Encryption hides an object's owners, so no scenario expects --undelete to find an encrypted dependent outside a deleted namespace.
SCENARIOS = [
    Scenario(TEAM, Way.REVISION, is_large=True),
    Scenario(DATABASE, Way.REVISION, encrypted="secrets"),
    Scenario(DATABASE, Way.UNDELETE, "Foreground"),
    Scenario(DEFINITION, Way.UNDELETE),
    Scenario(TEAM, Way.REVISION, encrypted=EVERYTHING, is_large=True),
    Scenario(DEPLOYMENT, Way.UNDELETE, prefix="/other/prefix"),
    Scenario(DEPLOYMENT, Way.UNDO, "Foreground"),
    Scenario(TEAM, Way.UNDELETE, encrypted="secrets", prefix="/other/prefix"),
    Scenario(DEFINITION, Way.REVISION, has_election=False),
    Scenario(RELEASE, Way.IMPORT),
    Scenario(TEAM, Way.UNDO, encrypted="secrets"),
    Scenario(DATABASE, Way.UNDELETE),
]


def settle(api: Api) -> Objects:
    """Returns the objects once the controllers have nothing left to do."""
    objects = list_objects(api)

    def is_quiet() -> bool:
        nonlocal objects
        wait_for_collector(api)
        time.sleep(QUIET_SECONDS)
        earlier, objects = objects, list_objects(api)
        return earlier == objects

    wait_for("the objects to stop changing", is_quiet)
    return objects


def populate(plane: ControlPlane, scenario: Scenario, rng: random.Random, count: int) -> Objects:
    api = plane.api
    plane.start_api_server(scenario.prefix, scenario.encrypted)
    for kind in ["Widget", "Database"]:
        define(api, kind)
    plane.start_controllers(scenario.has_election)
    Operator(plane)
    # A restore cannot tell who owns an encrypted binding.
    owners = create_namespace(api, rng, owns_binding=scenario.encrypted != EVERYTHING)
    # An export has one prefix, and so one resource.
    kinds = ["ConfigMap"] if scenario.way is Way.IMPORT else list(CHAINED)
    create_chains(api, rng, owners[scenario.victim.root], kinds, count, count * OBJECT_BYTES_MEAN)
    wait_for("the volume claims", lambda: sum("ownerReferences" in it for it in api.items(CLAIMS)) == 2 * REPLICAS, 180)
    return settle(api)


def delete(api: Api, scenario: Scenario, before: Objects) -> int:
    """Returns the number of objects that are gone."""
    victim = scenario.victim
    contents = {TEAM: f"/namespaces/{NAME}/", DEFINITION: f"{DATABASES}/"}.get(victim)
    doomed = with_dependents(before, {victim.path} | {it for it in before if contents and contents in it})
    api.call("DELETE", victim.path, {"propagationPolicy": scenario.propagation})
    wait_for("the deletion", lambda: api.status(victim.path) == 404)

    def are_gone() -> bool:
        left = list_objects(api)
        # That includes replacements, which controllers create until they learn of the deletion.
        return doomed.isdisjoint(left) and left.keys() <= before.keys()

    wait_for("the deletion of the dependents", are_gone)
    return len(doomed)


def selection(scenario: Scenario, lost_keys: set[str]) -> list[str]:
    """The flags of a user who has looked up which resources have lost objects."""
    if scenario.victim is TEAM:
        return [f"--kubernetes-namespace={NAME}"]
    key = f"{scenario.prefix}/{scenario.victim.key}"
    prefixes = {it.rpartition("/")[0] for it in lost_keys - {key} if f"/{NAME}/" in it}
    return [f"--exact-key={key}", *(f"--prefix={it}/" for it in sorted(prefixes))]


def expect_refusal(plane: ControlPlane, scenario: Scenario, arguments: list[str], advice: str) -> list[str]:
    keys = plane.keys(scenario.prefix)
    result = plane.etcdctl(*arguments)
    message = result.stderr.decode().strip()
    faults = listed("keys written in spite of the refusal", plane.keys(scenario.prefix) - keys)
    if result.returncode != 1 or advice not in message:
        faults.append(f"expected a refusal with {advice!r} from {arguments}, got exit status {result.returncode}: {message}")
    return faults


def restore(plane: ControlPlane, scenario: Scenario, watcher: Watcher, arguments: list[str]) -> list[str]:
    flags = ["--yes", *([] if scenario.prefix == "/registry" else [f"--kubernetes-prefix={scenario.prefix}"])]
    must_stop = scenario.encrypted == EVERYTHING or not scenario.has_election
    if must_stop:
        if faults := expect_refusal(plane, scenario, [*arguments, *flags], "--controllers-stopped"):
            return faults
        plane.stop_controllers()
        flags.append("--controllers-stopped")
    if scenario.encrypted == EVERYTHING and scenario.victim in (TEAM, DEFINITION):
        undelete = ["restore", f"--undelete={scenario.prefix}/{scenario.victim.key}", *flags]
        if faults := expect_refusal(plane, scenario, undelete, "encrypted"):
            return faults
    watcher.become_busy()
    start = time.monotonic()
    result = plane.etcdctl(*arguments, *flags)
    summary = "".join(result.stdout.decode().splitlines()[-1:])
    print(f"  the restore took {time.monotonic() - start:.1f} s, exit status {result.returncode}: {summary}", flush=True)
    if must_stop:
        plane.start_controllers(scenario.has_election)
    return [f"the restore has failed: {result.stderr.decode().strip()}"] if result.returncode else []


def listed(what: str, paths: set[str]) -> list[str]:
    return ["\n    ".join([f"{len(paths)} {what}:", *sorted(paths)[:LISTED_FAULTS_MAX]])] if paths else []


def compare(when: str, expected: Objects, actual: Objects, watcher: Watcher) -> list[str]:
    both = expected.keys() & actual.keys()
    same = {it for it in both if expected[it].uid == actual[it].uid}
    uids = {path: it.uid for path, it in actual.items()}
    becomes_true(lambda: watcher.known() == uids, REACTION_SECONDS_MAX)
    return [
        *listed(f"lost {when}", expected.keys() - both),
        *listed(f"new {when}", actual.keys() - both),
        *listed(f"with another UID {when}", both - same),
        *listed(f"terminating {when}", {it for it in same if actual[it].is_terminating}),
        *listed(f"with other owners {when}", {it for it in same if expected[it].owners != actual[it].owners}),
        *listed(f"that the watcher has wrong {when}", {path for path, _ in watcher.known().items() ^ uids.items()}),
    ]


def observe(api: Api, before: Objects, watcher: Watcher) -> list[str]:
    if not becomes_true(lambda: api.serves(DATABASES), REACTION_SECONDS_MAX):
        return ["the databases are not served after the restore"]
    if faults := compare("after the restore", before, settle(api), watcher):
        return faults
    # A garbage collector that remembers an owner as deleted may leave its dependents alone until such a change.
    api.call("PATCH", f"{STATEFUL_SETS}/db", {"spec": {"replicas": REPLICAS - 1}})
    surplus = {f"{PODS}/db-{REPLICAS - 1}", f"{CLAIMS}/data-db-{REPLICAS - 1}"}
    becomes_true(lambda: all(api.status(it) == 404 for it in surplus), REACTION_SECONDS_MAX)
    return compare("after the scale-down", {path: it for path, it in before.items() if path not in surplus}, settle(api), watcher)


def run(plane: ControlPlane, seed: int, scale: float) -> list[str]:
    """Returns what is wrong."""
    rng, scenario = random.Random(seed), SCENARIOS[seed % len(SCENARIOS)]
    print(
        f"seed {seed}: {scenario.victim.name}, deleted in the {scenario.propagation.lower()}, back with {scenario.way};",
        f"encrypted: {scenario.encrypted or 'nothing'}, prefix: {scenario.prefix}, leader election: {scenario.has_election}",
        flush=True,
    )
    count = LARGE_OBJECTS if scenario.is_large else rng.randint(*SMALL_OBJECTS)
    before = populate(plane, scenario, rng, max(1, int(count * scale)))
    watcher = Watcher(plane)
    wait_for("the watcher", lambda: watcher.known().keys() == before.keys(), 180)
    key, file = f"{scenario.prefix}/{scenario.victim.key}", plane.directory / "export"
    if scenario.way is Way.IMPORT:
        file.write_bytes(plane.output("export", f"{key.rpartition('/')[0]}/"))
    keys, revision = plane.keys(scenario.prefix), plane.revision()
    print(f"  {delete(plane.api, scenario, before)} of {len(before)} objects are deleted", flush=True)
    selected = selection(scenario, keys - plane.keys(scenario.prefix))
    arguments = {
        Way.REVISION: ["restore", *selected, f"--revision={revision}"],
        Way.UNDELETE: ["restore", f"--undelete={key}"],
        Way.UNDO: ["restore", *selected, f"--undo={revision + 1}..{plane.revision()}"],
        Way.IMPORT: ["import", str(file)],
    }[scenario.way]
    faults = restore(plane, scenario, watcher, arguments) or observe(plane.api, before, watcher)
    restarts = sum(it.restarts for it in plane.controllers)
    print(f"  restarts of controller managers: {restarts}, watches that the API server ended: {len(watcher.resumed)}", flush=True)
    return faults
