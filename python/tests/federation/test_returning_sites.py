"""Sites and people return after an expiry, a wrong clock, a reinstallation or the loss of a store."""

import fcntl
import os
import pty
import re
import shutil
import socket
import subprocess
import termios
import time

import pytest

from harness.processes import FAKETIME, PATIENCE, free_addresses, wait_until
from harness.settings import merged, write_toml
from harness.targets import starling
from privacy.test_budgets import BUDGET, SITE, SUMMARY, costing

needs_faketime = pytest.mark.skipif(FAKETIME is None, reason="needs faketime")


class Federation:
    """A federation from `init federation`. Commands act as its first operator, whose certificate was issued by hand."""

    def __init__(self, processes):
        self.processes, self.folder, self.query = processes, processes.folder, processes.query
        (self.address,) = free_addresses(1)
        processes.environment["STARLING_COORDINATOR"] = f"https://{self.address}"
        self.query("init", "federation", "--host", self.address, "--dataset=ward", "--sites=north", "--analyst=ada")
        file = self.folder / "coordinator.toml"
        file.write_text(file.read_text().partition("[dashboard]")[0])

    def serve(self, **environment):
        self.processes.start("coordinator", "starling", "coordinator", **environment)
        wait_until(lambda: starling(self.processes, "health").returncode == 0, "the coordinator")

    def token(self, name):
        return re.search(r'token = "(.*)"', (self.folder / f"{name}.invite").read_text())[1]

    def start_site(self, machine, name="north", **environment):
        """Starts a machine with the latest invitation for `name`."""
        config = {"name": name, "coordinator": f"https://{self.address}", "token": self.token(name)}
        config = merged(config, {"state_dir": machine, "threads": 1, "device": "cpu"}, SITE, BUDGET)
        file = write_toml(self.folder / f"{machine}.toml", config)
        return self.processes.start(machine, "starling", "worker", "--config", file, **environment)

    def connected(self):
        return {worker["name"] for worker in self.query("worker", "list") if worker["connected"]}

    def await_sites(self, *names):
        wait_until(lambda: self.connected() == set(names), f"exactly {names}")

    def enrol_analyst(self, file):
        self.query("identity", "enrol", "--token", self.token("ada"), "--to", file)

    def denial(self, file, **environment):
        ended = self.processes.attempt("starling", "run", "list", "--identity", file, **environment)
        assert ended.returncode == 77, ended.stderr
        return ended.stderr

    def clock(self, name, offset):
        """Sets a clock, and returns the variables that give it to a process."""
        file = self.folder / f"{name}.clock"
        file.with_suffix(".new").write_text(offset)
        file.with_suffix(".new").replace(file)
        variables = {"LD_PRELOAD": str(FAKETIME), "FAKETIME_TIMESTAMP_FILE": str(file)}
        return variables | {"FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}


@pytest.fixture
def federation(processes):
    federation = Federation(processes)
    federation.serve()
    federation.start_site("old")
    federation.await_sites("north")
    return federation


@needs_faketime
def test_an_expired_certificate_is_named_and_a_new_invitation_replaces_it(federation, processes):
    federation.enrol_analyst("ada.pem")
    for name in "old", "coordinator":
        processes.kill(name)
    processes.environment |= federation.clock("all", "+40d")
    federation.serve()
    assert federation.start_site("old").wait(PATIENCE) == 77
    last = processes.log("old").splitlines()[-1]
    assert "certificate has expired" in last and "token create --name north" in last
    assert "init federation --analyst ada" in federation.denial("ada.pem")
    federation.query("init", "federation", "--sites=north")
    federation.start_site("old")
    federation.await_sites("north")


@needs_faketime
def test_a_worker_keeps_trying_while_its_clock_is_ahead(federation, processes):
    processes.kill("old")
    federation.await_sites()
    federation.start_site("old", **federation.clock("site", "+45d"))
    processes.wait_for("expired by this machine's clock", "old")
    federation.clock("site", "+0")
    federation.await_sites("north")


@needs_faketime
def test_a_worker_keeps_trying_while_the_coordinators_clock_is_ahead(federation, processes):
    federation.enrol_analyst("ada.pem")
    processes.kill("coordinator")
    federation.serve(**federation.clock("coordinator", "+45d"))
    processes.wait_for("expired by the coordinator's clock", "old")
    for command in ["run", "list"], ["identity", "renew"]:
        said = starling(processes, *command, "--identity=ada.pem").stderr
        assert "your certificate is valid until" in said and said.count("check both clocks") == 1
    assert re.search(r"worker clock: .* s behind", starling(processes, "doctor", "--worker-config=old.toml").stdout)
    federation.clock("coordinator", "+0")
    federation.await_sites("north")


def test_a_new_invitation_replaces_a_reinstalled_site_but_not_its_ledger(federation, processes):
    def run():
        file = write_toml(processes.folder / "run.toml", costing(SUMMARY, 1.0))
        return federation.query("run", "submit", file)[0]["id"]

    processes.wait_for_state(run(), "finished")
    invited = starling(processes, "init", "federation", "--sites=north")
    assert invited.returncode == 0 and "worker north is enrolled already" in invited.stderr
    assert federation.connected() == {"north"}, "an unused invitation ends nothing"
    federation.start_site("new")
    wait_until(lambda: processes.has_exited("old"), "the end of the old machine")
    assert "was revoked" in processes.log("old")
    federation.await_sites("north")
    declined = run()
    wait_until(lambda: "ledger of `ward` lacks" in str(processes.show(declined)), "the lost ledger")

    processes.kill("new")
    federation.await_sites()
    processes.kill("coordinator")
    federation.serve()
    assert federation.start_site("old").wait(PATIENCE) == 77


def test_only_a_token_from_after_the_enrolment_replaces_a_certificate(processes):
    federation = Federation(processes)
    federation.serve()
    spare = federation.token("ada")
    federation.query("init", "federation", "--analyst=ada")
    federation.enrol_analyst("first.pem")
    assert "has a certificate already" in starling(processes, "identity", "enrol", "--token", spare, "--to=x").stderr
    federation.query("init", "federation", "--analyst=ada")
    federation.enrol_analyst("second.pem")
    federation.query("run", "list", "--identity=second.pem")
    assert "revoked" in federation.denial("first.pem")


def test_a_revoked_name_is_invited_only_after_a_confirmation(federation, processes):
    federation.query("identity", "revoke", "worker", "north")
    for is_running in True, False:
        refused = starling(processes, "init", "federation", "--sites=west,north")
        assert refused.returncode and "starling identity restore worker north" in refused.stderr
        assert not (processes.folder / "west.invite").exists()
        processes.kill("coordinator") if is_running else federation.serve()
    assert "west" not in processes.run("starling", "identity", "list")
    assert "was revoked" in starling(processes, "token", "create", "--name=north").stderr
    federation.query("identity", "restore", "worker", "north")
    federation.query("init", "federation", "--sites=north")
    federation.start_site("new")
    federation.await_sites("north")


def test_a_terminal_confirms_a_token_for_a_revoked_name(federation, processes):
    def create(name, answer):
        keyboard, terminal = pty.openpty()
        os.write(keyboard, answer)
        options = {"cwd": processes.folder, "env": processes.environment, "timeout": PATIENCE, "text": True}
        options |= {"start_new_session": True, "preexec_fn": lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)}
        command = ["starling", "token", "create", "--name", name]
        ended = subprocess.run(command, stdin=terminal, capture_output=True, **options)
        os.close(keyboard)
        os.close(terminal)
        return ended.returncode, "Admit that name again?" in ended.stderr, bool(ended.stdout)

    federation.query("identity", "revoke", "worker", "north")
    assert create("north", b"\n") == (1, True, False)
    assert create("north", b"y\n") == (0, True, True)
    assert create("west", b"\n") == (0, False, True)


def test_a_confirmed_loss_does_not_admit_a_machine_that_was_replaced(federation, processes):
    for name in "old", "coordinator":
        processes.kill(name)
    # Issue times are whole seconds, and the new certificate must be the later one.
    time.sleep(1)
    shutil.rmtree(processes.folder / "starling-data")
    federation.query("init", "federation", "--sites=north")
    federation.serve()
    federation.start_site("new")
    federation.await_sites("north")
    processes.kill("coordinator")
    federation.query("store", "confirm", "loss", "--config=coordinator.toml")
    federation.serve()
    federation.await_sites("north")
    assert federation.start_site("old").wait(PATIENCE) == 77 and "was revoked" in processes.log("old")


def test_a_new_store_refuses_earlier_certificates_until_a_restore_or_a_confirmation(federation, processes):
    data, saved = processes.folder / "starling-data", processes.folder / "saved"
    federation.enrol_analyst("ada.pem")
    federation.query("backup", "--to", saved)
    federation.query("init", "federation", "--sites=east")
    federation.start_site("east", "east")
    federation.await_sites("north", "east")
    federation.query("identity", "revoke", "worker", "east")
    wait_until(lambda: processes.has_exited("east"), "the revoked site's exit")

    processes.kill("coordinator")
    shutil.rmtree(data)
    assert "holds no store" in starling(processes, "store", "confirm", "loss", "--config=coordinator.toml").stderr
    federation.serve()
    federation.start_site("east", "east")
    for name in "old", "east", "coordinator":
        processes.wait_for("store confirm loss", name)
    assert "another store" in federation.denial("ada.pem") and not federation.connected()

    federation.query("identity", "revoke", "worker", "east")
    processes.kill("coordinator")
    assert federation.query("store", "confirm", "loss", "--config=coordinator.toml") == [{"confirmed": True}]
    federation.serve()
    federation.await_sites("north")
    wait_until(lambda: processes.has_exited("east"), "the revoked site's exit")
    assert "loss confirmed" in str(federation.query("audit"))

    # A backup needs no confirmation, even for a site that enrolled after it was taken.
    processes.kill("coordinator")
    shutil.rmtree(data)
    saved.rename(data)
    federation.serve()
    federation.start_site("east", "east")
    federation.await_sites("north", "east")


def test_a_relay_that_has_lost_its_store_refuses_its_sites_until_a_confirmation(processes):
    federation, (address,) = Federation(processes), free_addresses(1)
    federation.serve()
    processes.run("starling", "ca", "init", "--dir=region")
    relay = {"name": "eu", "coordinator": f"https://{federation.address}", "listen": address, "data_dir": "relay"}
    relay["token"] = federation.query("token", "create", "--role=relay", "--name=eu")[0]["token"]
    processes.start_server("relay", "relay", relay | {"tls": {"authority": "region/authority.pem"}})
    at_relay = f"--coordinator=https://{address}", "--identity=region/operator.pem"
    site = {"name": "eu.w", "coordinator": f"https://{address}", "state_dir": "w", "data.d.kind": "digits"}
    site["token"] = federation.query("token", "create", "--name=eu.w", *at_relay)[0]["token"]
    processes.start_daemon("w", "worker", merged(site))
    federation.await_sites("eu.w")

    command = processes.kill("relay")
    shutil.rmtree(processes.folder / "relay/store")
    (processes.folder / "relay.address").unlink()
    processes.start("relay", *command)
    processes.wait_for("store confirm loss", "w")
    processes.kill("relay")
    federation.await_sites()
    federation.query("store", "confirm", "loss", "--config=relay.toml")
    processes.start("relay", *command)
    federation.await_sites("eu.w")


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs OpenSSL")
@pytest.mark.parametrize("key", ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-256"])
def test_an_authority_with_repeated_name_parts_works(processes, key):
    federation, ca = Federation(processes), processes.folder / "ca"
    flags = f"req -x509 -nodes -newkey {key} -keyout key -out certificate -subj /DC=org/DC=example/OU=a/OU=b/OU=c/CN=ca"
    processes.run("openssl", *flags.split())
    (ca / "authority.pem").write_text("".join((processes.folder / name).read_text() for name in ["key", "certificate"]))
    (ca / "operator.pem").unlink()
    federation.query("ca", "operator", "--dir=ca", "--name=admin", "--to=ca/operator.pem")
    processes.run("openssl", "verify", "-CAfile", "certificate", "ca/operator.pem")
    federation.serve()
    federation.query("init", "federation", "--sites=north")
    federation.start_site("north")
    federation.await_sites("north")


@pytest.mark.parametrize(
    "header", [b"PROXY TCP4 127.0.0.1 127.0.0.1 50000 7077\r\n", b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"], ids=["v1", "v2"]
)
def test_the_proxy_protocol_is_named(processes, header):
    federation = Federation(processes)
    processes.start("coordinator", "starling", "coordinator")
    processes.wait_for("listening", "coordinator")
    host, port = federation.address.split(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(header)
        processes.wait_for("PROXY protocol header", "coordinator")
