"""A loopback proxy that keeps every byte that it forwards."""

import socket
import threading
from contextlib import suppress


class Tap:
    """Forwards the connections to `address` to `target`. Each direction of each connection is one of `streams`."""

    def __init__(self, target: str) -> None:
        host, port = target.rsplit(":", 1)
        self._target, self._listener = (host, int(port)), socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.streams: list[bytearray] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                server = socket.create_connection(self._target)
                for source, sink in (client, server), (server, client):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self.streams.append(bytearray())
                    threading.Thread(target=_forward, args=(source, sink, self.streams[-1]), daemon=True).start()

    def close(self) -> None:
        """Stops accepting connections."""
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


def _forward(source: socket.socket, sink: socket.socket, stream: bytearray) -> None:
    with source, suppress(OSError):
        while chunk := source.recv(1 << 16):
            stream += chunk
            sink.sendall(chunk)
        sink.shutdown(socket.SHUT_WR)
