"""A real OpenID Connect provider on loopback: npm's `oidc-provider`, with accounts and groups."""

import fcntl
import json
import re
import shutil
import ssl
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.processes import free_addresses

SOURCE = Path(__file__).with_name("oidc")
INSTALLED = Path(__file__).parents[3] / "target" / "oidc-provider"
#: The secret of the confidential client `starling-web`. The clients `starling` and `another-application` are public.
CLIENT_SECRET = "a secret: with / signs"


def install() -> Path:
    """Installs the pinned packages once, and returns the provider's script. Skips the test without Node.js."""
    for program in ["node", "npm"]:
        if not shutil.which(program):
            pytest.skip(f"needs {program} from Node.js 26, to run an OpenID Connect provider")
    INSTALLED.mkdir(parents=True, exist_ok=True)
    with (INSTALLED / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        stamp, wanted = INSTALLED / "installed", "".join(file.read_text() for file in sorted(SOURCE.iterdir()))
        if not stamp.exists() or stamp.read_text() != wanted:
            shutil.copytree(SOURCE, INSTALLED, dirs_exist_ok=True)
            command = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
            ended = subprocess.run(command, cwd=INSTALLED, capture_output=True, text=True)
            assert ended.returncode == 0, ended.stderr
            stamp.write_text(wanted)
    return INSTALLED / "provider.js"


class OidcProvider:
    """A provider whose `accounts` map each user name to its groups. With `tls`, `ca_file` certifies it."""

    def __init__(self, folder: Path, accounts: dict[str, list[str]], redirect_urls: Sequence[str], tls: bool) -> None:
        self.folder, self.accounts, self.redirect_urls = folder, accounts, list(redirect_urls)
        self.ca_file = self._create_certificates() if tls else None
        self.issuer = f"{'https' if tls else 'http'}://{free_addresses(1)[0]}"
        #: How the provider differs from the standard after its next start; see `provider.js`.
        self.behaviour: dict[str, Any] = {}
        self._process: subprocess.Popen[str] | None = None

    def _create_certificates(self) -> Path:
        leaf = ["-CA", "oidc-ca.crt", "-CAkey", "oidc-ca.key", "-addext", "subjectAltName=IP:127.0.0.1"]
        for name, flags in [
            ("oidc-ca", ["-addext", "keyUsage=keyCertSign"]),
            ("oidc", [*leaf, "-addext", "basicConstraints=CA:FALSE"]),
        ]:
            key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
            command = ["openssl", "req", "-x509", *key, "-subj", f"/CN={name}", "-out", f"{name}.crt", *flags]
            subprocess.run(command, cwd=self.folder, check=True, capture_output=True)
        return self.folder / "oidc-ca.crt"

    def settings(self) -> dict[str, Any]:
        """Returns the keys with which a coordinator uses this provider."""
        keys = {"issuer": self.issuer, "client_id": "starling", "scopes": ["profile", "email", "groups"]}
        return {**keys, "ca_file": str(self.ca_file)} if self.ca_file else keys

    def restart(self) -> None:
        """Starts the provider with the current accounts and a new signing key."""
        self.stop()
        settings: dict[str, Any] = {"issuer": self.issuer, "accounts": self.accounts, "client_secret": CLIENT_SECRET}
        if self.ca_file:
            files = {"key": "oidc.key", "cert": "oidc.crt"}
            settings["tls"] = {key: (self.folder / name).read_text() for key, name in files.items()}
        file, log = self.folder / "oidc.json", self.folder / "oidc.log"
        file.write_text(json.dumps({**settings, "redirect_urls": self.redirect_urls, "behaviour": self.behaviour}))
        with log.open("a") as errors:
            self._process = subprocess.Popen(
                ["node", install(), file], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
            )
        assert self._process.stdout and "listening\n" in self._process.stdout, log.read_text()

    def stop(self) -> None:
        """Stops the provider."""
        if self._process:
            self._process.kill()
            self._process.communicate()
            self._process = None

    def _open_browser(self) -> Callable[..., tuple[str, str]]:
        """Returns a function that gets a page or posts a form, and returns the final URL with its page."""
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}),
            urllib.request.HTTPCookieProcessor(),
            urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.ca_file)),
        )

        def send(url: str, **fields: str) -> tuple[str, str]:
            with opener.open(url, urllib.parse.urlencode(fields).encode() or None, timeout=60) as response:
                return response.url, response.read().decode()

        return send

    def complete_browser_sign_in(self, url: str, account: str) -> str:
        """Signs in as `account` at an authorisation URL. Returns the page to which the provider redirects."""
        send = self._open_browser()
        return send(send(url)[0], account=account)[1]

    def complete_device_sign_in(self, user_code: str, account: str, approve: bool = True) -> None:
        """Enters the code on the provider's pages and signs in as `account`, or denies the request."""
        send = self._open_browser()
        url, page = send(f"{self.issuer}/device")
        xsrf = re.findall(r'name="xsrf" value="(\w+)"', page)[0]
        if not approve:
            send(url, xsrf=xsrf, user_code=user_code, abort="yes")
            return
        url, _ = send(url, xsrf=xsrf, user_code=user_code, confirm="yes")
        _, page = send(url, account=account)
        assert "Signed in" in page, page


@contextmanager
def running(
    folder: Path, accounts: dict[str, list[str]], redirect_urls: Sequence[str] = (), tls: bool = False
) -> Iterator[OidcProvider]:
    """Runs a provider. Browsers may return only to `redirect_urls`."""
    provider = OidcProvider(folder, accounts, redirect_urls, tls)
    try:
        provider.restart()
        yield provider
    finally:
        provider.stop()
