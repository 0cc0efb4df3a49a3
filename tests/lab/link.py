"""A slow link between two bridges: link.py BRIDGE BRIDGE ROUND-TRIP-MILLISECONDS. Not every kernel has netem."""

import contextlib
import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque

TUNSETIFF = 0x400454CA
TAP_WITHOUT_HEADER = 0x1002


def attach(name, bridge):
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH", name.encode(), TAP_WITHOUT_HEADER))
    subprocess.run(["ip", "link", "set", name, "master", bridge, "txqueuelen", "10000", "up"], check=True)
    return tap


def main():
    one, other = attach("site-a", sys.argv[1]), attach("site-b", sys.argv[2])
    delay = float(sys.argv[3]) / 2000
    frames = deque()
    while True:
        timeout = max(0, frames[0][0] - time.monotonic()) if frames else None
        for tap in select.select([one, other], [], [], timeout)[0]:
            frames.append((time.monotonic() + delay, other if tap == one else one, os.read(tap, 65536)))
        while frames and frames[0][0] <= time.monotonic():
            _, tap, frame = frames.popleft()
            # The link may be down.
            with contextlib.suppress(OSError):
                os.write(tap, frame)


main()
