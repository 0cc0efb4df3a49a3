"""Generates the cells of the package matrix, in which each feasible pair of values occurs at least once.

Usage: cells.py [CELL…]        prints the name and the accepted refusals of all cells, or of the given ones
       cells.py --infeasible   prints the pairs that no cell can have, with the reasons

A cell's name is its values, joined by dots. Any feasible combination is a valid name, even if it is not generated.
"""

import itertools
import sys
import zlib
from collections import namedtuple

# fixture.sh and cell.sh say what each value does.
DIMENSIONS = {
    "root": "trixie bookworm",
    "format": "deb rpm",
    "before": "distro v2 former tarball tarball-local",
    "setting": "none default sysconfig etcd-conf config leftover flags yaml drop-in own-unit vendor-unit",
    "data": "default top nested elsewhere link top-link mount tmp shm run",
    "wal": "inside nested elsewhere link mount shm",
    "operation": "install upgrade rollback downgrade reinstall replace unpack-restart unpack-reboot kill-early kill-late "
    "kill-rollback",
}
Cell = namedtuple("Cell", "root format before setting data wal operation")

# Hosts with a hand-written unit, on which the package is installed and taken away again; see by-hand.sh.
HAND_DIMENSIONS = {
    "root": "trixie bookworm",
    "format": "deb rpm",
    "before": "by-hand",
    "name": "etcd store",
    "directory": "etc lib",
    "user": "root etcd nobody",
    "program": "usr local opt",
    "setting": "flags variables config",
    "state": "running stopped",
    "keys": "v3 v2",
    "operation": "removed purged rebooted",
}
HandCell = namedtuple("HandCell", "root format before name directory user program setting state keys operation")
HAND_REQUIRED = """
    trixie.deb.by-hand.store.etc.root.opt.variables.running.v3.rebooted
    bookworm.deb.by-hand.etcd.lib.root.opt.flags.running.v3.removed
    bookworm.deb.by-hand.etcd.etc.root.local.config.running.v3.purged
    bookworm.deb.by-hand.etcd.lib.etcd.usr.config.running.v2.rebooted
    trixie.rpm.by-hand.etcd.lib.etcd.usr.config.running.v3.rebooted
    trixie.deb.by-hand.etcd.lib.etcd.usr.config.running.v3.purged
    trixie.rpm.by-hand.store.etc.nobody.usr.flags.stopped.v2.rebooted
    bookworm.rpm.by-hand.etcd.lib.root.usr.flags.running.v3.removed
    trixie.deb.by-hand.etcd.etc.nobody.usr.variables.running.v3.rebooted
"""

# Other vendors' packages; see vendor.sh.
VENDOR_DIMENSIONS = {
    "root": "trixie bookworm",
    "format": "deb rpm",
    "before": "vendor",
    "program": "bin sbin",
    "kind": "usual variables yaml",
    "owner": "root etcd",
    "mode": "open closed",
    "unit": "lib etc",
    "user": "etcd root",
    "version": "debian v33",
}
VendorCell = namedtuple("VendorCell", "root format before program kind owner mode unit user version")
# As with Percona, SUSE, the PostgreSQL project, Azure Linux and Ubuntu 22.04.
VENDOR_REQUIRED = """
    trixie.rpm.vendor.bin.yaml.root.open.lib.etcd.debian
    trixie.rpm.vendor.sbin.usual.root.open.lib.etcd.debian
    trixie.rpm.vendor.bin.variables.root.closed.lib.etcd.debian
    trixie.rpm.vendor.bin.yaml.root.open.lib.root.debian
    bookworm.deb.vendor.bin.usual.root.open.lib.etcd.v33
"""

# The most common hosts, and known faults that need more than two values.
REQUIRED = """
    trixie.deb.distro.none.default.inside.rollback
    trixie.rpm.distro.none.default.inside.rollback
    bookworm.deb.distro.none.default.inside.rollback
    bookworm.rpm.distro.none.default.inside.rollback
    trixie.deb.distro.none.default.inside.unpack-reboot
    trixie.deb.distro.none.default.inside.replace
    trixie.deb.former.none.default.inside.rollback
    trixie.deb.distro.default.top.inside.rollback
    trixie.deb.distro.yaml.default.inside.install
    trixie.deb.distro.default.shm.inside.downgrade
    trixie.rpm.distro.etcd-conf.run.inside.upgrade
    trixie.deb.former.config.run.inside.install
    trixie.rpm.former.config.tmp.inside.install
    bookworm.rpm.distro.none.top-link.inside.reinstall
    bookworm.deb.distro.none.top-link.inside.downgrade
"""

FILES = ("default", "sysconfig", "etcd-conf", "config")
DISTRO_FILE = {"deb": "default", "rpm": "etcd-conf"}


def is_distro(cell):
    return cell.before in ("distro", "v2")


def is_tarball(cell):
    return cell.before.startswith("tarball")


def is_temporary(cell):
    return cell.data in ("tmp", "shm", "run") or cell.wal == "shm"


def needs_setting(cell):
    return cell.data not in ("default", "link", "top-link", "mount") or cell.wal not in ("inside", "link", "mount")


def removal_deletes_setting(cell):
    return cell.setting == "vendor-unit" or (cell.format == "rpm" and cell.setting == "none" and is_distro(cell))


INFEASIBLE = {
    "only a setting can name this directory": lambda c: c.setting == "none" and needs_setting(c),
    "the distribution's unit does not read this file, which makes it a leftover": lambda c: (
        is_distro(c) and c.setting in FILES and c.setting != DISTRO_FILE[c.format]
    ),
    "a reboot empties temporary directories": lambda c: is_temporary(c) and c.operation == "unpack-reboot",
    "a tarball has no package to remove or return to": lambda c: (
        is_tarball(c) and c.operation in ("rollback", "kill-rollback", "downgrade", "replace")
    ),
    "a first installation has no restart to interrupt": lambda c: is_tarball(c) and c.operation == "kill-late",
    "a rollback to 3.4 has no stop to interrupt": lambda c: c.root == "bookworm" and c.operation == "kill-rollback",
    "the removal of the other package deletes the setting": lambda c: c.operation == "replace" and removal_deletes_setting(c),
    "the removal of the distribution's rpm deletes the link": lambda c: (
        is_distro(c) and (c.operation, c.format, c.data) == ("replace", "rpm", "top-link")
    ),
}


def hand_refusals(cell):
    """Unlike those of other cells, these must occur."""
    is_overwritten = (cell.name, cell.directory) == ("etcd", "lib")
    reasons = {
        "overwrite": is_overwritten and cell.program != "usr",
        "settings": is_overwritten and cell.program == "usr" and (cell.user != "etcd" or cell.setting == "flags"),
        "v2": cell.program == "usr" and cell.keys == "v2",
    }
    return [reason for reason, applies in reasons.items() if applies]


def obstacles(cell):
    if cell.before == "vendor":
        is_unreadable = (cell.kind, cell.owner, cell.mode, cell.user) == ("yaml", "root", "closed", "etcd")
        return ["the member cannot read its YAML file"] if is_unreadable else []
    if cell.before == "by-hand":
        is_converted = cell.program == "usr" and cell.operation == "rebooted" and not hand_refusals(cell)
        return ["there is no rollback to 3.4"] if is_converted and cell.root == "bookworm" else []
    return [reason for reason, applies in INFEASIBLE.items() if applies(cell)]


def install_refusals(cell):
    """The reasons for which the package under test may refuse to replace what is there."""
    if cell.before == "by-hand":
        return hand_refusals(cell)
    if cell.before == "vendor":
        return ["vendor-unit"] if (cell.user, cell.unit) == ("root", "lib") else []
    reasons = {
        "v2": cell.before == "v2",
        "leftover": cell.setting == "leftover" and is_distro(cell),
        "vendor-unit": cell.setting == "vendor-unit",
    }
    return [reason for reason, applies in reasons.items() if applies]


def rollback_refusals(cell):
    if cell.before == "vendor":
        return ["3.4"] if cell.root == "bookworm" or cell.version == "v33" else []
    reasons = {"3.4": cell.root == "bookworm", "leftover": cell.setting == "leftover" and cell.before == "former"}
    return [reason for reason, applies in reasons.items() if applies and cell.operation.endswith("rollback")]


def is_shallow(cell):
    """Whether the cell may pass without converting or restarting: its refusal has no remedy, or the unit is left alone."""
    return "3.4" in rollback_refusals(cell) or cell.before == "tarball-local"


def pairs(cell):
    return itertools.combinations(zip(cell._fields, cell), 2)


def pairs_of(cells):
    return {pair for cell in cells for pair in pairs(cell)}


def combinations(kind=Cell, dimensions=DIMENSIONS):
    return map(kind._make, itertools.product(*(values.split() for values in dimensions.values())))


def parse(name):
    values = name.split(".")
    families = {"by-hand": (HandCell, HAND_DIMENSIONS), "vendor": (VendorCell, VENDOR_DIMENSIONS)}
    kind, dimensions = next((family for key, family in families.items() if key in values), (Cell, DIMENSIONS))
    if len(values) != len(dimensions) or any(value not in known.split() for value, known in zip(values, dimensions.values())):
        sys.exit(f"no cell {name}; a name has one of each:" + "".join(f"\n  {key}: {text}" for key, text in dimensions.items()))
    cell = kind(*values)
    if obstacles(cell):
        sys.exit(f"{name} is infeasible: {obstacles(cell)[0]}")
    return cell


def cover(cells, candidates):
    """Greedily picks candidates until they and the cells have every pair of the candidates."""
    bits = {pair: 1 << index for index, pair in enumerate(pairs_of(candidates) - pairs_of(cells))}
    masks = [sum(bits.get(pair, 0) for pair in pairs(cell)) for cell in candidates]
    missing = sum(bits.values())
    picked = []
    while missing:
        gains = [(mask & missing).bit_count() for mask in masks]
        best = gains.index(max(gains))
        picked.append(candidates[best])
        missing &= ~masks[best]
    return picked


def generate():
    # The checksum spreads ties evenly. Ties go to packages, whose units are replaced, rather than to tarballs.
    feasible = [cell for cell in combinations() if not obstacles(cell)]
    feasible.sort(key=lambda cell: (cell.before not in ("distro", "former"), zlib.crc32(".".join(cell).encode())))
    cells = [parse(name) for name in REQUIRED.split()]
    # A shallow cell only counts for the pairs that no other cell can have.
    cells += cover([cell for cell in cells if not is_shallow(cell)], [cell for cell in feasible if not is_shallow(cell)])
    cells += cover(cells, [cell for cell in feasible if is_shallow(cell)])
    if missing := pairs_of(feasible) - pairs_of(cells):
        sys.exit(f"pairs without a cell: {sorted(missing)}")
    print(f"{len(cells)} cells cover all {len(pairs_of(cells))} feasible pairs", file=sys.stderr)
    return cells


def generate_by_hand():
    feasible = [cell for cell in combinations(HandCell, HAND_DIMENSIONS) if not obstacles(cell)]
    feasible.sort(key=lambda cell: zlib.crc32(".".join(cell).encode()))
    cells = [parse(name) for name in HAND_REQUIRED.split()]
    # A refusal before unpacking tests few of a cell's values.
    return cells + cover(*([cell for cell in some if "overwrite" not in hand_refusals(cell)] for some in (cells, feasible)))


def generate_vendors():
    feasible = [cell for cell in combinations(VendorCell, VENDOR_DIMENSIONS) if not obstacles(cell)]
    feasible.sort(key=lambda cell: zlib.crc32(".".join(cell).encode()))
    cells = [parse(name) for name in VENDOR_REQUIRED.split()]
    # A cell whose rollback is refused only counts for the pairs that no other cell can have.
    cells += cover(*([cell for cell in some if not rollback_refusals(cell)] for some in (cells, feasible)))
    return cells + cover(cells, feasible)


def print_infeasible():
    feasible = pairs_of(cell for cell in combinations() if not obstacles(cell))
    found: dict[tuple, list[set[str]]] = {}
    for cell in combinations():
        for pair in set(pairs(cell)) - feasible:
            found.setdefault(pair, []).append(set(obstacles(cell)))
    for pair, reasons in sorted(found.items()):
        print(" ".join(map("=".join, pair)) + ":", "; ".join(sorted(set.intersection(*reasons) or set.union(*reasons))))


def main(arguments):
    if arguments == ["--infeasible"]:
        print_infeasible()
        return
    for cell in [parse(name) for name in arguments] or generate() + generate_by_hand() + generate_vendors():
        print(".".join(cell), ",".join(install_refusals(cell)) or "none", ",".join(rollback_refusals(cell)) or "none")


if __name__ == "__main__":
    main(sys.argv[1:])
