"""TCP proxies on loopback that add latency between servers or isolate one of them."""

import asyncio
import contextlib
import os
import pathlib
import threading


def owns_port(pid, port):
    """Whether a process has a TCP socket with this local port."""
    rows = map(str.split, pathlib.Path("/proc/net/tcp").read_text().splitlines())
    sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}
    for descriptor in pathlib.Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(descriptor) in sockets:
                return True
    return False


class Network:
    def __init__(self, round_trip):
        self.delay = round_trip / 2
        self.isolated_pid = None
        self.listeners = []
        self.connections = {}
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def proxy(self, target):
        """Returns a new port that forwards to the target port."""
        self.listeners.append(self._run(asyncio.start_server(
            lambda reader, writer: self._serve(reader, writer, target), "127.0.0.1", 0)))
        return self.listeners[-1].sockets[0].getsockname()[1]

    def isolate(self, pid):
        """Silently drops all proxied traffic from and to a process."""
        self.isolated_pid = pid

    def heal(self):
        """Ends the isolation, and closes all connections because some of them have lost data."""
        self.isolated_pid = None
        for writer in list(self.connections.values()):
            self.loop.call_soon_threadsafe(writer.close)

    def close(self):
        self._run(self._close())
        self.loop.call_soon_threadsafe(self.loop.stop)

    def _run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(30)

    async def _close(self):
        for endpoint in [*self.listeners, *self.connections.values()]:
            endpoint.close()
        await asyncio.gather(*self.connections)

    async def _serve(self, reader, writer, target):
        self.connections[asyncio.current_task()] = writer
        ports = writer.get_extra_info("peername")[1], target
        with contextlib.suppress(OSError), contextlib.closing(writer):
            target_reader, target_writer = await asyncio.open_connection("127.0.0.1", target)
            await asyncio.gather(self._copy(reader, target_writer, ports),
                                 self._copy(target_reader, writer, ports))

    async def _copy(self, reader, writer, ports):
        def deliver(data):
            if not writer.is_closing():
                writer.write(data)

        is_cut = None
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 20):
                if is_cut is None and self.isolated_pid:
                    is_cut = any(owns_port(self.isolated_pid, port) for port in ports)
                if not is_cut:
                    self.loop.call_later(self.delay, deliver, data)
        await asyncio.sleep(self.delay)
        writer.close()
