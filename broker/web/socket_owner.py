"""Tells the user who started this process from other local users, by the owner of a loopback client's socket."""

from __future__ import annotations

import errno
import os
import socket
import struct

# See sock_diag(7). Unlike /proc/net/tcp, it finds one socket without a scan, and responds before `send` returns.
_AF_NETLINK, _NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 16, 4, 20, 1
_REQUEST = struct.Struct("=IHH8xBBxxi")  # length, type, flags; family, protocol, states
_SOCKET_ID = struct.Struct("!HH16s16s4xq")  # own port, remote port, own address, remote address, cookie
_RESPONSE = struct.Struct("=4xH14x4s56xII")  # type; both ports, uid, inode

_Address = tuple[str, int]


def is_from_own_user(sock: socket.socket) -> bool:
    """Return whether the client runs as this process's user, as the user who ran sudo, or as root.

    Also True if the system cannot tell, as on macOS.
    """
    if not hasattr(socket, "AF_NETLINK"):
        return True
    try:
        server, client = sock.getsockname()[:2], sock.getpeername()[:2]
        if (uid := _find_owner(client, server)) is not None:
            return uid in (0, os.geteuid()) or str(uid) == os.environ.get("SUDO_UID")
        # Under WSL, a Windows browser may have no Linux socket. A kernel without tcp_diag finds no socket at all.
        return "microsoft" in os.uname().release.lower() or _find_owner(server, (server[0], 0)) is None
    except OSError as error:
        return error.errno == errno.EPROTONOSUPPORT


def _find_owner(own: _Address, remote: _Address) -> int | None:
    """Return the uid of a TCP socket, -1 if its process has closed it, or None. A listener's remote port is 0."""
    # An IPv4 lookup also finds IPv6 sockets with mapped addresses, and the reverse.
    family = socket.AF_INET6 if ":" in own[0] else socket.AF_INET
    socket_id = _SOCKET_ID.pack(own[1], remote[1], *(socket.inet_pton(family, each[0]) for each in (own, remote)), -1)
    size = _REQUEST.size + _SOCKET_ID.size
    request = _REQUEST.pack(size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, family, socket.IPPROTO_TCP, -1)
    with socket.socket(_AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as netlink:
        netlink.setblocking(False)
        netlink.send(request + socket_id)
        message_type, ports, uid, inode = _RESPONSE.unpack_from(netlink.recv(4096))  # an error repeats the request
    if message_type != _SOCK_DIAG_BY_FAMILY or ports != socket_id[:4]:  # the lookup falls back to a listener
        return None
    return int(uid) if inode else -1  # a closed socket seems to belong to root
