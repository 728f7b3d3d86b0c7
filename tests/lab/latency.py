"""Delay packets between lab hosts, also on kernels without netem: a process holds them in a netfilter queue."""

import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from contextlib import ExitStack, contextmanager

NETLINK_NETFILTER, QUEUE_SUBSYSTEM = 12, 3 << 8
PACKET, VERDICT, CONFIG = range(QUEUE_SUBSYSTEM, QUEUE_SUBSYSTEM + 3)


@contextmanager
def delayed(lab, hosts, targets, seconds):
    """Add `seconds` to the round trip from each of `hosts` to `targets`. Held on OUTPUT, packets throttle TCP."""
    rule = f"INPUT -s {','.join(lab.addresses[each] for each in targets)} -j NFQUEUE --queue-bypass"
    with ExitStack() as stack:
        for host in hosts:
            pid = subprocess.check_output(
                ["docker", "inspect", "-f", "{{.State.Pid}}", f"kbpg-{host}"], text=True
            )
            argv = [
                "nsenter",
                "-n",
                "-t",
                pid.strip(),
                "nice",
                "-n-15",
                sys.executable,
                "-I",
                __file__,
                str(seconds),
            ]
            stack.callback(stack.enter_context(subprocess.Popen(argv)).kill)
            lab.sh(host, f"iptables -I {rule}")
            stack.callback(lab.sh, host, f"iptables -D {rule}")
        connect = (
            f"curl -so /dev/null -m 2 -w '%{{time_connect}}' http://{lab.addresses[targets[0]]}:22; true"
        )
        lab.until(
            lambda: min(map(float, lab.everywhere(connect, hosts).values())) >= seconds, 10, "the delay"
        )
        yield


def hold_packets(seconds):
    """The messages are those of include/uapi/linux/netfilter/nfnetlink_queue.h, for queue 0."""
    link, waiting = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER), deque()

    def send(kind, attribute, data):
        link.send(struct.pack("=IHH8x4xHH", 24 + len(data), kind, 1, 4 + len(data), attribute) + data)

    link.setsockopt(270, 5, 1)  # NETLINK_NO_ENOBUFS
    link.setsockopt(socket.SOL_SOCKET, 33, 8 << 20)  # SO_RCVBUFFORCE
    send(CONFIG, 1, struct.pack("!BxH", 1, socket.AF_INET))  # bind
    send(CONFIG, 2, struct.pack("!IB3x", 0, 1))  # copy only metadata
    send(CONFIG, 3, struct.pack("!I", 65536))  # queue length
    while True:
        if select.select([link], [], [], max(0, waiting[0][0] - time.monotonic()) if waiting else None)[0]:
            message = link.recv(4096)
            if struct.unpack_from("=H", message, 4) == (PACKET,):
                waiting.append((time.monotonic() + seconds, message[24:28]))
        while waiting and waiting[0][0] <= time.monotonic():
            send(VERDICT, 2, struct.pack("!I", 1) + waiting.popleft()[1])  # accept


if __name__ == "__main__":
    hold_packets(float(sys.argv[1]))
