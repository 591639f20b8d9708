"""Runs kube-apiserver on the etcd example while killing its leader and cutting off members."""

import collections
import contextlib
import http.client
import itertools
import json
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import PORTS, Cluster, spawn, until

OBJECTS = "/api/v1/namespaces/default/configmaps"
KILLS, PARTITIONS, WRITERS = 50, 10, 3
FAILURES = (OSError, http.client.HTTPException)


class ApiServer:
    def __init__(self, cluster):
        self.port, home = next(PORTS), cluster.directory
        key = f"openssl ecparam -genkey -name prime256v1 -noout -out {home}/key"
        subprocess.run(key.split(), check=True)
        (home / "tokens").write_text("test,admin,1,system:masters\n")
        options = {
            "etcd-servers": ",".join(map(cluster.url, cluster.nodes)),
            "etcd-compaction-interval": "30s",
            # Its cache could hide a wrong read or watch.
            "watch-cache-sizes": "configmaps#0",
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "secure-port": self.port,
            "endpoint-reconciler-type": "none",
            "cert-dir": home,
            "token-auth-file": home / "tokens",
            "service-account-key-file": home / "key",
            "service-account-signing-key-file": home / "key",
            "service-account-issuer": "https://127.0.0.1",
            "service-cluster-ip-range": "10.0.0.0/24",
        }
        cluster.spawn("apiserver", "kube-apiserver", *(f"--{it}={options[it]}" for it in options))
        for path in "/readyz", "/api/v1/namespaces/default":
            until("kube-apiserver", lambda: self.status("GET", path) == 200, 300)

    def request(self, method, path, body=None):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        link = http.client.HTTPSConnection("127.0.0.1", self.port, context=context, timeout=70)
        headers = {"Authorization": "Bearer test", "Content-Type": "application/json"}
        link.request(method, path, body and json.dumps(body).encode(), headers)
        return link.getresponse()

    def status(self, *request):
        with contextlib.suppress(*FAILURES):
            return self.request(*request).status

    def change(self, if_repeated, *request):
        """Retries a request until it has taken effect. Returns the number of failed attempts."""
        for failed in range(300):
            status = self.status(*request)
            # After an unknown outcome, the retry may find that the first attempt succeeded.
            if status in (200, 201) or (failed and status == if_repeated):
                return failed
            assert status is None or status >= 429, f"{request[:2]}: status {status}"
            time.sleep(0.1)
        raise AssertionError(f"{request[:2]} keeps failing")

    def list(self):
        """The names of all objects and their version. Later pages read an old revision."""
        names, rest = set(), ""
        while rest is not None:
            page = json.load(self.request("GET", f"{OBJECTS}?limit=100&continue={rest}"))
            names.update(item["metadata"]["name"] for item in page["items"])
            rest = page["metadata"].get("continue")
        return names, page["metadata"]["resourceVersion"]

    def watch(self, version, events, is_over):
        """Continues a broken watch from its last event, and never lists again."""
        while not is_over.wait(0.1):
            with contextlib.suppress(*FAILURES):
                for line in self.request("GET", f"{OBJECTS}?watch=1&resourceVersion={version}"):
                    event = json.loads(line)
                    if event.get("type", "ERROR") != "ERROR":
                        version = event["object"]["metadata"]["resourceVersion"]
                        events.append((event["type"], event["object"]["metadata"]["name"]))


def write(api, writer, expected, is_over):
    """Creates objects, and deletes every second one. Returns the number of failed attempts."""
    failed = 0
    for number in itertools.takewhile(lambda _: not is_over.wait(0.03), itertools.count()):
        name = f"w{writer}-{number}"
        body = {"metadata": {"name": name}, "data": {"text": "x" * 1000}}
        failed += api.change(409, "POST", OBJECTS, body)
        expected.append(("ADDED", name))
        if number % 2:
            earlier = f"w{writer}-{number - 1}"
            failed += api.change(404, "DELETE", f"{OBJECTS}/{earlier}")
            expected.append(("DELETED", earlier))
    return failed


def inject_faults(cluster, expected):
    for number in range(KILLS):
        count = len(expected)
        until("writes between two faults", lambda: len(expected) > count + 20)
        leader = cluster.leader()
        cluster.kill(leader)
        time.sleep(0.3)
        cluster.start(leader)
        if number % (KILLS // PARTITIONS) == 0:
            # Alternate between the leader and a follower, for longer than the request timeout.
            leader = cluster.leader()
            cluster.isolate(leader if number % 2 == 0 else leader % 3 + 1, 7)


def kubernetes():
    expected, events = [], []
    end_writes, end_watch = threading.Event(), threading.Event()
    with Cluster("quorate-etcd", links=True) as cluster, ThreadPoolExecutor(WRITERS) as pool:
        api = ApiServer(cluster)
        spawn(api.watch, api.list()[1], events, end_watch)
        writers = [pool.submit(write, api, it, expected, end_writes) for it in range(WRITERS)]
        try:
            inject_faults(cluster, expected)
        finally:
            end_writes.set()
        failed = sum(writer.result() for writer in writers)

        cluster.leader()
        counts = collections.Counter(name for _, name in expected)
        assert api.list()[0] == {name for name in counts if counts[name] == 1}
        until("all events", lambda: set(events) >= set(expected))
        end_watch.set()
        assert sorted(events) == sorted(expected), "the watch has duplicated or invented an event"
    print(f"{KILLS} kills, {PARTITIONS} partitions: {len(counts)} objects, none lost;", end=" ")
    print(f"{len(events)} events, each once; {failed} requests were retried")
