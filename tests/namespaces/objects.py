"""Creates the objects of a run, and lists them."""

import random
from collections.abc import Sequence
from dataclasses import dataclass

from control_plane import Api, Json, wait_for

OBJECT_BYTES_MAX = 500_000
CHAIN_MAX = 5
REPLICAS = 3
NAME = "team3"
NAMESPACES = "/api/v1/namespaces"
NAMESPACE = f"{NAMESPACES}/{NAME}"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
BINDINGS = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"
APPS = f"/apis/apps/v1/namespaces/{NAME}"
DEPLOYMENTS = f"{APPS}/deployments"
STATEFUL_SETS = f"{APPS}/statefulsets"
JOBS = f"/apis/batch/v1/namespaces/{NAME}/jobs"
PODS = f"{NAMESPACE}/pods"
CLAIMS = f"{NAMESPACE}/persistentvolumeclaims"
CONFIG_MAPS = f"{NAMESPACE}/configmaps"
SECRETS = f"{NAMESPACE}/secrets"
DATABASES = f"/apis/example.org/v1/namespaces/{NAME}/databases"
CHAINED = {"ConfigMap": CONFIG_MAPS, "Secret": SECRETS, "Widget": f"/apis/example.org/v1/namespaces/{NAME}/widgets"}
LISTED = [
    *[NAMESPACES, DEFINITIONS, BINDINGS, DATABASES, DEPLOYMENTS, STATEFUL_SETS, JOBS, PODS, CLAIMS],
    *CHAINED.values(),
    *(f"{NAMESPACE}/{it}" for it in ["services", "endpoints", "serviceaccounts"]),
    *(f"{APPS}/{it}" for it in ["replicasets", "controllerrevisions"]),
    f"/apis/discovery.k8s.io/v1/namespaces/{NAME}/endpointslices",
]


@dataclass(frozen=True)
class Identity:
    uid: str
    owners: frozenset[str]
    is_terminating: bool


type Objects = dict[str, Identity]


def list_objects(api: Api) -> Objects:
    """By path."""
    return {
        f"{path}/{it['name']}": Identity(
            it["uid"], frozenset(owner["uid"] for owner in it.get("ownerReferences", [])), "deletionTimestamp" in it
        )
        for path in LISTED
        for it in api.items(path)
    }


def with_dependents(objects: Objects, paths: set[str]) -> set[str]:
    """Adds the objects that the garbage collector deletes after these."""
    uids = {objects[it].uid for it in paths}
    more = {path for path, it in objects.items() if it.owners and it.owners <= uids} - paths
    return with_dependents(objects, paths | more) if more else paths


def reference(version: str, kind: str, metadata: Json) -> Json:
    return {"apiVersion": version, "kind": kind, "name": metadata["name"], "uid": metadata["uid"], "blockOwnerDeletion": True}


def create(api: Api, path: str, version: str, kind: str, body: Json) -> Json:
    """Returns a reference for the object's dependents."""
    return reference(version, kind, api.call("POST", path, {"apiVersion": version, "kind": kind, **body})["metadata"])


def define(api: Api, kind: str) -> None:
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": "example.org",
        "scope": "Namespaced",
        "names": {"plural": plural, "kind": kind},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    api.call("POST", DEFINITIONS, {"metadata": {"name": f"{plural}.example.org"}, "spec": spec})
    wait_for(f"the resource {plural}", lambda: api.serves(f"/apis/example.org/v1/{plural}"), 60)


def wait_for_collector(api: Api) -> None:
    """Returns when a garbage collector runs, knows the databases, and has begun all the work that it had until now."""
    path = "/apis/example.org/v1/namespaces/default/databases"
    wait_for("the resource databases", lambda: api.serves(path), 60)
    owner = reference("v1", "ConfigMap", {"name": "none", "uid": "0"})
    create(api, path, "example.org/v1", "Database", {"metadata": {"name": "orphan", "ownerReferences": [owner]}})
    wait_for("the garbage collector", lambda: api.status(f"{path}/orphan") == 404, 180)


def workload(name: str, **spec: object) -> Json:
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "main", "image": "none"}]}}
    return {"metadata": {"name": name}, "spec": {"selector": {"matchLabels": {"app": name}}, "template": template, **spec}}


def database_dependents(database: Json) -> dict[str, Json]:
    """What the operator keeps for a database, by collection."""
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    stateful_set = workload(
        database["name"],
        replicas=REPLICAS,
        podManagementPolicy="Parallel",
        persistentVolumeClaimRetentionPolicy={"whenDeleted": "Delete", "whenScaled": "Delete"},
        volumeClaimTemplates=[{"metadata": {"name": "data"}, "spec": claim}],
    )
    owner = reference("example.org/v1", "Database", database) | {"controller": True}
    metadata = {"name": database["name"], "ownerReferences": [owner]}
    return {
        SECRETS: {"metadata": metadata, "stringData": {"password": "x"}},
        STATEFUL_SETS: stateful_set | {"metadata": metadata},
    }


def create_namespace(api: Api, rng: random.Random, owns_binding: bool) -> dict[str, Json]:
    """Creates objects for which controllers create dependents, and would create replacements. Returns owners by path."""
    # As in any real cluster, an object that stays shows which encryption key is in use.
    api.call("POST", f"{NAMESPACES}/default/secrets", {"metadata": {"name": "bystander"}, "stringData": {"text": "x"}})
    owners = {NAMESPACE: create(api, NAMESPACES, "v1", "Namespace", {"metadata": {"name": NAME}})}
    binding = {
        "metadata": {"name": NAME, "ownerReferences": [owners[NAMESPACE]] if owns_binding else []},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "ServiceAccount", "namespace": NAME, "name": "robot"}],
    }
    api.call("POST", BINDINGS, binding)
    for name in ["web0", "web1", "web2"]:
        deployment = workload(name, replicas=rng.randint(1, 8))
        owners[f"{DEPLOYMENTS}/{name}"] = create(api, DEPLOYMENTS, "apps/v1", "Deployment", deployment)
        service = {"selector": {"app": name}, "ports": [{"port": 80}]}
        api.call("POST", f"{NAMESPACE}/services", {"metadata": {"name": name}, "spec": service})
    # One name is a prefix of the other.
    for name in ["db", "db2"]:
        owners[f"{DATABASES}/{name}"] = create(api, DATABASES, "example.org/v1", "Database", {"metadata": {"name": name}})
    owners[f"{CONFIG_MAPS}/release"] = create(api, CONFIG_MAPS, "v1", "ConfigMap", {"metadata": {"name": "release"}})
    job = workload("job", manualSelector=True)
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never"
    api.call("POST", JOBS, job)
    api.call("POST", f"{NAMESPACE}/serviceaccounts", {"metadata": {"name": "robot"}})
    token = {"name": "robot", "annotations": {"kubernetes.io/service-account.name": "robot"}}
    api.call("POST", SECRETS, {"metadata": token, "type": "kubernetes.io/service-account-token"})
    return owners


def create_chains(api: Api, rng: random.Random, root: Json, kinds: Sequence[str], count: int, size: int) -> None:
    """Creates objects, a fifth of them with owners among each other, some of which are newer.

    `root` owns the others. A namespace, which takes them all with it anyway, owns only the first.
    """
    depths: list[int] = []
    owners: list[list[int]] = []
    for number in range(count):
        candidates = [it for it in range(max(0, number - 3), number) if depths[it] < CHAIN_MAX - 1]
        is_owned = candidates and number % 50 < 10
        owners.append(rng.sample(candidates, min(len(candidates), rng.choice([1, 1, 1, 2]))) if is_owned else [])
        depths.append(max((depths[it] + 1 for it in owners[-1]), default=0))
    weights = [rng.paretovariate(1.5) for _ in range(count)]
    scale = size / sum(weights)
    order = list(range(count))
    for early in rng.sample(order, count // 10):
        order.remove(early)
        order.insert(rng.randint(0, early), early)
    created: dict[int, Json] = {}
    adopted = []
    for number in order:
        kind = rng.choice(kinds)
        metadata: Json = {"name": f"object{number}"}
        if not owners[number]:
            metadata["ownerReferences"] = [root] if number == 0 or root["kind"] != "Namespace" else []
        elif all(it in created for it in owners[number]):
            metadata["ownerReferences"] = [created[it] for it in owners[number]]
        else:
            adopted.append(number)
        text = rng.randbytes(min(int(weights[number] * scale), OBJECT_BYTES_MAX) // 2).hex()
        body = {"metadata": metadata, "stringData" if kind == "Secret" else "data": {"text": text}}
        created[number] = create(api, CHAINED[kind], "example.org/v1" if kind == "Widget" else "v1", kind, body)
    for number in adopted:
        path = f"{CHAINED[created[number]['kind']]}/object{number}"
        api.call("PATCH", path, {"metadata": {"ownerReferences": [created[it] for it in owners[number]]}})
