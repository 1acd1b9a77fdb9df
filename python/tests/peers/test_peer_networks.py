"""Real peers behind firewalls, with keys that each site creates."""

import json
import re
import shutil
import sys
from contextlib import ExitStack

import pytest

import namespaces
from harness.processes import FAKETIME, free_addresses, wait_until
from namespaces import PORT, PROXY_PORT, Network

needs_namespaces = pytest.mark.skipif(not namespaces.is_available(), reason="needs root and iproute2")
DIGITS = '\n[data.d]\nkind = "digits"\ntrain = 40\ntest = 10\nseed = {}\n'
RUN = """name = "r"
mode = "decentralised"
rounds = 3
model = {{ kind = "linear" }}
data = {{ name = "d" }}
algorithm = {{ kind = "sgp" }}
[topology]
kind = "directed-ring"
nodes = {}
evict_after_s = 120.0
"""


class Machines:
    """Site `i` is the peer `p{i}` in the folder of that name. Sites run on loopback until `isolate` is called."""

    def __init__(self, processes, stack):
        self.processes, self.folder, self.stack = processes, processes.folder, stack
        self.network = None
        self.shared = self.folder / "run.toml"

    def isolate(self, size, allowed, action):
        self.network = Network(self.stack, self.folder, size, allowed, action)
        return self.network

    def command(self, line, at=0):
        return [*(self.network.machines[at].prefix if self.network else []), "starling", *line.split()]

    def run(self, line):
        return self.processes.run(*self.command(line))

    def refusal(self, line):
        done = self.processes.attempt(*self.command(line))
        assert done.returncode != 0, done.stdout
        return done.stderr

    def init(self, flags):
        self.shared.write_text(RUN.format(len(flags)))
        for i, own in enumerate(flags):
            self.run(f"peer init --name p{i} --dir p{i} --preset open {own}")
            config = self.folder / f"p{i}/peer.toml"
            config.write_text(
                'threads = 1\nmodel_readers = ["operator admin"]\n' + config.read_text() + DIGITS.format(i)
            )
        self.run("peer key --name admin --role operator --to admin.pem")

    def start(self, i, **environment):
        self.processes.start(f"p{i}", *self.command(f"peer --config p{i}/peer.toml", i), **environment)

    def ask(self, line, peer, at=0, identity="admin.pem --members run.toml"):
        done = self.processes.attempt(*self.command(f"peer {line} --peer {peer} --identity {identity} --json", at))
        return json.loads(done.stdout.splitlines()[-1]) if done.returncode == 0 else {}

    def wait_for_log(self, i, pattern):
        wait_until(lambda: re.search(pattern, self.processes.log(f"p{i}")), f"`{pattern}` from p{i}")

    def bytes_received(self, i):
        text = "".join(file.read_text() for file in (self.folder / f"p{i}").rglob("metrics.jsonl"))
        return sum(map(int, re.findall(r'"bytes_received":(\d+)', text)))

    def wait_until_trained(self, size):
        for i in range(size):
            wait_until(
                lambda i=i: self.ask("status", f"127.0.0.1:{PORT}", i).get("phase") == "finished",
                f"the last round of p{i}",
            )
            status = self.ask("status", f"127.0.0.1:{PORT}", i)
            wait_until(lambda i=i: self.bytes_received(i) > 0, f"the traffic of p{i}")
            assert sum(member["live"] for member in status["members"]) == size

    def wait_for_consensus(self, size, at):
        """Downloads every peer's model through the peer on one machine."""
        line = "consensus --to model.safetensors --force"
        wait_until(lambda: len(self.ask(line, f"127.0.0.1:{PORT}", at).get("peers", [])) == size, "every peer's model")


@pytest.fixture
def sites(processes):
    processes.environment = {
        key: value for key, value in processes.environment.items() if not key.lower().endswith("_proxy")
    }
    with ExitStack() as stack:
        yield Machines(processes, stack)


@needs_namespaces
@pytest.mark.long
def test_outbound_only_peers_with_one_address_train_through_a_member_that_restarts(sites):
    network = sites.isolate(4, [(1, 0), (2, 0)], "blackhole")
    sites.init([f"--address site0.test:{PORT}", "", "", ""])
    sites.processes.start("proxy", *network.router.prefix, sys.executable, namespaces.__file__)
    sites.start(0)
    sites.start(1)
    sites.start(2)
    sites.start(3, HTTPS_PROXY=f"http://10.0.0.1:{PROXY_PORT}")
    sites.wait_until_trained(4)
    assert not network.can_connect(3, 0)
    observed = sites.ask("observe", f"site0.test:{PORT}", at=1)
    assert [peer["phase"] for peer in observed["peers"]] == ["finished"] * 4
    sites.processes.kill("p0")
    sites.wait_for_log(1, f"member `p0` cannot be reached at site0.test:{PORT}: Connection refused")
    sites.start(0)
    sites.wait_for_consensus(4, at=1)


@needs_namespaces
@pytest.mark.parametrize(("size", "action"), [(7, "blackhole"), (4, "prohibit")])
@pytest.mark.long
def test_a_directed_ring_trains_when_firewalls_allow_only_a_ring(sites, size, action):
    network = sites.isolate(size, [(i, (i + 1) % size) for i in range(size)], action)
    sites.init([f"--address 10.0.{i}.2:{PORT}" for i in range(size)])
    for i in range(size):
        sites.start(i)
    sites.wait_until_trained(size)
    assert not network.can_connect(1, 0)
    assert not network.can_connect(0, 2)
    sites.wait_for_consensus(size, at=0)


@needs_namespaces
def test_peers_follow_a_host_name_to_a_new_address(sites):
    network = sites.isolate(2, [(1, 0)], "prohibit")
    sites.init([f"--address site0.test:{PORT}", ""])
    sites.start(0)
    sites.start(1)
    sites.wait_until_trained(2)
    network.set_address(0, "10.0.0.3")
    network.hosts.write_text("10.0.0.3 site0.test\n")
    sites.wait_for_consensus(2, at=1)


@pytest.mark.long
def test_pinned_members_are_added_renewed_and_removed_while_peers_run(sites):
    first, second = free_addresses(2)
    sites.init([f"--address {first}", f"--address {second}"])
    sites.start(0)
    sites.start(1)
    wait_until(lambda: sites.ask("status", first).get("phase") == "finished", "the last round")

    shutil.copy(sites.shared, sites.folder / "other.toml")
    entry = sites.run("peer key --name admin --role operator --to new.pem --members other.toml")
    assert not sites.ask("status", first, identity="new.pem --members other.toml")
    sites.wait_for_log(0, "entry lists operator `admin` with the fingerprint")
    sites.shared.write_text(f"{sites.shared.read_text()}\n{entry}")
    wait_until(lambda: sites.ask("status", first, identity="new.pem --members other.toml"), "the new operator's access")

    def remove_oldest_entry():
        sites.shared.write_text(re.sub(r'\[\[member]]\nname = "p1"[^[]*', "", sites.shared.read_text(), count=1))

    assert second in sites.run("peer key --name p1 --to next.pem")
    (sites.folder / "next.pem").replace(sites.folder / "p1/peer.pem")
    sites.wait_for_log(1, "reloaded the certificate")
    remove_oldest_entry()
    assert sites.ask("status", second)["name"] == "p1"

    remove_oldest_entry()
    sites.wait_for_log(1, "member `p0` cannot be reached .* not in its members file")
    sites.shared.write_text("")
    sites.wait_for_log(0, "run.toml is ignored: it has no")
    assert sites.ask("status", first, identity="new.pem --members other.toml")["name"] == "p0"


def test_init_writes_a_site_and_refuses_mistakes(sites):
    sites.shared.write_text(RUN.format(2))
    (sites.folder / "ward.csv").write_text("age,label\n1,a\n2,b\n")
    sites.run("peer init --name a --data d=ward.csv")
    assert '[data.d]\nkind = "table"' in (sites.folder / "peer.toml").read_text()
    assert (sites.folder / "peer.pem").stat().st_mode & 0o077 == 0
    sites.run("run check run.toml")
    before = sites.shared.read_text()
    assert "exists already" in sites.refusal("peer init --name b")
    assert "already lists peer `a`" in sites.refusal("peer init --name a --dir b")
    assert "HOST:PORT" in sites.refusal("peer init --name b --dir b --address localhost")
    assert "none.csv" in sites.refusal("peer init --name b --dir b --data d=none.csv")
    assert sites.shared.read_text() == before
    sites.shared.write_text(before + "deadline_s = 3\n")
    assert "deadline_s" in sites.refusal("run check run.toml")


@pytest.mark.skipif(FAKETIME is None, reason="needs faketime")
def test_a_signing_request_renews_an_expired_certificate_of_a_running_peer(sites):
    address, closed = free_addresses(2)
    fingerprint = json.loads(sites.run("ca init --dir ca --json"))["fingerprint"]
    sites.run("ca request --to p0/peer.pem")
    sign = "ca peer --dir ca --name p0 --request p0/peer.csr --days 1 --to"
    # The command `faketime` fails if a killed process with its id has left a semaphore. The library does not.
    sites.processes.run(*sites.command(f"{sign} old.crt"), LD_PRELOAD=str(FAKETIME), FAKETIME="-2d")
    assert all("PRIVATE" not in (sites.folder / sent).read_text() for sent in ["p0/peer.csr", "old.crt"])
    accept = "ca accept old.crt --to p0/peer.pem"
    assert "--fingerprint" in sites.refusal(accept)
    assert "is from authority" in sites.refusal(f"{accept} --fingerprint {'0' * 64}")
    sites.run(f"{accept} --fingerprint {fingerprint}")
    sites.shared.write_text(RUN.format(2))
    config = f'name = "p0"\nrun = "run.toml"\nidentity = "p0/peer.pem"\nlisten = "{address}"\nbootstrap = ["{closed}"]'
    (sites.folder / "p0/peer.toml").write_text(config + DIGITS.format(0))
    sites.start(0)
    sites.wait_for_log(0, "the certificate of peer `p0` expired on")
    assert not sites.ask("status", address, identity="ca/operator.pem")

    sites.run("ca request --to p0/peer.pem")
    assert "does not belong" in sites.refusal(accept)
    sites.run(f"{sign} new.crt")
    sites.run("ca accept new.crt --to p0/peer.pem")
    wait_until(lambda: sites.ask("status", address, identity="ca/operator.pem"), "the renewed certificate")
    sites.wait_for_log(0, f"the bootstrap address {closed} cannot be reached: Connection refused")
