"""Finds the process at the other end of a loopback connection (Linux only)."""

import os
import socket
import struct
from contextlib import suppress
from pathlib import Path

TABLE = Path("/proc/net/tcp")
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1  # see sock_diag(7)
ANY = 0xFFFFFFFF  # any state, and no cookie
INODE_OFFSET = 84


def inode_of(port: int, table: Path = TABLE) -> str:
    """Returns the inode of the loopback socket with this local port, or "" if there is none."""
    with suppress(OSError):
        for line in table.read_text().splitlines()[1:]:
            fields = line.split()
            if fields[1] == f"0100007F:{port:04X}":
                return fields[9]
    return ""


def inode_between(port: int, to: int) -> str:
    """Return the inode of the loopback socket that connects these ports, or "". This asks for one
    socket, because reading the whole table takes many milliseconds on a busy machine."""
    host = socket.inet_aton("127.0.0.1")
    request = struct.pack("=BBxxI", socket.AF_INET, socket.IPPROTO_TCP, ANY)
    request += struct.pack("!HH16s16sIII", port, to, host, host, 0, ANY, ANY)
    header = struct.pack("=IHHII", 16 + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, 0, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        reply = kernel.recv(4096)
    if struct.unpack_from("=IH", reply)[1] != SOCK_DIAG_BY_FAMILY:
        return ""
    return str(struct.unpack_from("=I", reply, INODE_OFFSET)[0] or "")


def holds(pid: int, inode: str) -> bool:
    """Whether the process has that socket open."""
    with suppress(OSError):
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if os.readlink(entry) == f"socket:[{inode}]":  # noqa: PTH115 (not a path)
                    return True
    return False
