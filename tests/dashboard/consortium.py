"""A federation with certificates, projects and sign-in, and an HTTP client for its consoles. All are on loopback."""

import csv
import http.client
import math
import random
import re
import ssl
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlencode, urlsplit

from federation import PUBLIC_HOST, Federation, free_port
from harness import oidc_provider
from harness.processes import wait_until
from harness.settings import Settings
from harness.targets import json_lines

#: Texts that would run in a page or a spreadsheet if they were not escaped.
HOSTILE = "\"'><img src=x onerror=alert(1)>"
FORMULA = "=SUM(1,2)"
ACCOUNTS = {"ada": ["cardiologists"], "eve": [], HOSTILE: ["cardiologists"]}
#: The sites of the project `cardio`. Only the owner of `north` approves runs. `remote` belongs to `onco`.
SITES = ["east", "north", "south"]


class Reply(NamedTuple):
    status: int
    text: str
    headers: http.client.HTTPMessage


class Client:
    """Sends requests as a browser would, to the console whose overview is at `url`."""

    def __init__(self, url: str, tls: ssl.SSLContext | None = None) -> None:
        self.url, self.tls = urlsplit(url), tls
        self.cookie = self.csrf = ""

    def send(self, path: str, fields: dict[str, str] | None = None, **headers: str) -> Reply:
        """Get a page, or post `fields` with the session's CSRF token."""
        connection = http.client.HTTPConnection("127.0.0.1", self.url.port, timeout=120)
        if self.tls:
            connection = http.client.HTTPSConnection("127.0.0.1", self.url.port, timeout=120, context=self.tls)
        usual = {"Cookie": self.cookie, "Origin": f"{self.url.scheme}://{self.url.netloc}"}
        body = None if fields is None else urlencode({"csrf": self.csrf, **fields})
        headers = {**usual, "Content-Type": "application/x-www-form-urlencoded", **headers}
        connection.request("POST" if body else "GET", self.url.path + path, body, headers)
        with connection.getresponse() as response:
            return Reply(response.status, response.read().decode(errors="replace"), response.headers)

    def sign_in(self, link: str | None) -> "Client":
        """Redeem a one-time link, or else use the client certificate."""
        reply = self.send("sign-in", {"token": parse_qs(urlsplit(link).query)["token"][0]} if link else {})
        assert reply.status == 303, reply.text
        self.cookie = reply.headers["Set-Cookie"].split(";")[0]
        self.csrf = re.findall(r'name="csrf" value="(\w+)"', self.send("nothing").text)[0]
        return self


class Consortium(Federation):
    """`url` is the address that browsers use, and `direct_url` that of the coordinator itself."""

    provider: oidc_provider.OidcProvider

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        super().__init__(folder)
        self._stack = stack
        self.direct_url = ""

    def start_coordinator(
        self, provider: dict[str, str] | None = None, behind_proxy: bool = False, tls: bool = False
    ) -> None:
        """Start a coordinator with two projects. `provider` holds additional keys of `[oidc]`."""
        port = free_port()
        self.url = self.direct_url = f"{'https' if tls else 'http'}://127.0.0.1:{port}/"
        config: Settings = {"tls.authority": "ca/authority.pem", "page": {"listen": f"127.0.0.1:{port}", "tls": tls}}
        if behind_proxy:
            self._start_proxy(self.direct_url.rstrip("/"))
            self.url = config["page"]["public_url"] = f"http://{PUBLIC_HOST}:{self.proxy_port}/default/"
        if provider is not None:
            started = oidc_provider.running(self.folder, ACCOUNTS, [f"{self.url}signed-in"], tls)
            self.provider = self._stack.enter_context(started)
            config["oidc"] = {**self.provider.settings(), **provider}
        self.create_authority()
        self.environment["STARLING_COORDINATOR"] = "https://" + self.start_server("coordinator", "coordinator", config)
        self.environment["STARLING_IDENTITY"] = "ca/operator.pem"
        self.command("project", "create", "cardio", *(f"--site={site}" for site in SITES), "--dataset=*")
        self.command("project", "create", "onco", "--site=remote", "--dataset=tumours")
        self.command("project", "add-member", "cardio", "group:cardiologists", "--role=analyst")

    def start_sites(self) -> None:
        """Start the sites, each with a table and its catalogue entry."""
        secret = self.new_secret()
        for seed, site in enumerate([*SITES, "remote"]):
            dataset = "tumours" if site == "remote" else "heart"
            self._write_table(site, seed)
            self.start_site(
                site,
                f'[secure]\nsecret = "{secret}"\nrequired = false\n'
                f'[data.{dataset}]\nkind = "table"\npath = "{site}.csv"\n'
                f'[policy]\nruns = "{"approved" if site == "north" else "all"}"\nanalyses = ["describe", "glm"]\n',
            )
            text = HOSTILE if site == "south" else f"Admissions to the {site} hospital"
            self.command("worker", "catalogue", "publish", dataset, f"--config={site}.toml", "--description", text)
        wait_until(lambda: self.command("catalogue", "--json").count('"site"') == 4, "the catalogue")

    def start_site(self, site: str, sections: str) -> None:
        """Start a worker with these sections of its configuration."""
        (self.folder / f"{site}.toml").write_text(
            f'name = "{site}"\ncoordinator = "{self.environment["STARLING_COORDINATOR"]}"\nstate_dir = "{site}"\n'
            f'threads = 1\ntells_scores = true\ntoken = "{self._token("worker", site)}"\n{sections}',
        )
        self.start(site, "starling", "worker", "--config", f"{site}.toml")
        wait_until((self.folder / site).is_dir, site)

    def _write_table(self, site: str, seed: int) -> None:
        numbers = random.Random(seed)
        with (self.folder / f"{site}.csv").open("w") as file:
            rows = csv.writer(file)
            extra = ["bmi"] if site == "east" else []
            rows.writerow(["age", "crp", "smoker", FORMULA, HOSTILE, *extra, "readmitted"])
            for _ in range(500 - 60 * seed):
                age, crp, smokes = numbers.randint(35, 90), round(numbers.expovariate(0.2), 1), numbers.random() < 0.3
                risk = 1 / (1 + math.exp(4.5 - 0.05 * age - 0.08 * crp - 0.9 * smokes))
                others = [round(numbers.gauss(25, 4), 1) for _ in range(2 + len(extra))]
                rows.writerow(
                    [age, crp, "yes" if smokes else "no", *others, "yes" if numbers.random() < risk else "no"]
                )

    def _token(self, role: str, name: str) -> str:
        return str(self.query("token", "create", "--role", role, "--name", name)[0]["token"])

    def enrol(self, name: str, project: str | None, role: str) -> str:
        """Give a person a certificate and a role, and return the flag that selects the certificate."""
        self.command(
            "identity", "enrol", "--token", self._token("member" if project else role, name), f"--to={name}.pem"
        )
        if project:
            self.command("project", "add-member", project, name, "--role", role)
        return f"--identity={name}.pem"

    def link(self, *flags: str) -> str:
        """Return a one-time link of the operator, or of the identity in `flags`."""
        return str(self.query("login", "--web", *flags)[0]["url"])

    def client(self, *flags: str) -> Client:
        """Return a client that is signed in as in `link`."""
        return Client(self.direct_url).sign_in(self.link(*flags))

    def requests(self, site: str = "north") -> dict[str, Any]:
        """Return the requests at a site, by run. A pending request hides an earlier one of its run."""
        requests = self.query("worker", "pending", "--all", f"--config={site}.toml")
        requests.sort(key=lambda request: request["state"] == "pending")
        return {request["run"]: request for request in requests}

    def console(self, site: str = "north", *flags: str) -> str:
        """Start a site owner's console and return its link."""
        name = f"console-{uuid.uuid4()}"
        self.start(name, "starling", "worker", "console", f"--config={site}.toml", "--json", *flags)
        log = self.folder / f"{name}.log"
        wait_until(lambda: json_lines(log) or self.has_exited(name), "the console's link")
        return str(json_lines(log)[0]["url"])


@contextmanager
def running(folder: Path) -> Iterator[Consortium]:
    """Return a consortium whose processes stop with the context."""
    with ExitStack() as stack, Consortium(folder, stack) as consortium:
        yield consortium
