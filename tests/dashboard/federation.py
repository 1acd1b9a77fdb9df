"""A coordinator, three workers and a reverse proxy, all real processes on loopback."""

import json
import os
import socket
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.processes import Processes, free_addresses, wait_until

PUBLIC_HOST = "fl.example.test"
#: A class name that would run a script if a page did not escape it.
MARKUP = "<script>alert(1)</script>"

NGINX = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
  access_log off;
  # As root, nginx gives these folders to another user.
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  proxy_buffering off;
  server {{
    listen 127.0.0.1:{port};
    location /default/ {{ proxy_pass {upstream}/; }}
    location /stripped/twice/ {{ proxy_pass {upstream}/; proxy_set_header Host $http_host; }}
    location /kept {{ proxy_pass {upstream}; proxy_set_header Host $host; }}
  }}
}}
"""


def free_port() -> int:
    return int(free_addresses(1)[0].rpartition(":")[2])


class Federation(Processes):
    """`url` is the address of the dashboard."""

    def __init__(self, folder: Path) -> None:
        self.binary = os.environ["STARLING_BINARY"]
        super().__init__(folder, Path(self.binary))
        for name in os.environ:
            if name.startswith("STARLING_") and name != "STARLING_TEST":
                del self.environment[name]
        self.url = ""
        self.proxy_port = 0

    def start_all(self) -> None:
        """Start all processes. The site `south` does not allow its scores to be shown."""
        config = {
            "plaintext": True,
            "data.digits": {"kind": "digits", "train": 10, "test": 10},
            "page": {"listen": "127.0.0.1:0", "public_url": f"http://{PUBLIC_HOST}/kept/"},
        }
        address = self.start_server("coordinator", "coordinator", config, "--page-address-file", "page")
        self.url = f"http://{self.address('coordinator', 'page')}"
        self.environment["STARLING_COORDINATOR"] = f"http://{address}"
        self._start_proxy(self.url)
        for seed, site in enumerate(["east", "north", "south"]):
            self._start_worker(site, seed)
        wait_until(lambda: self.json("workers.json")["connected"] == 3, "the workers")

    def _start_worker(self, site: str, seed: int) -> None:
        classes = ["healthy", "pneumonia", MARKUP]
        rows = [
            f"{row % 3 + (row * 37 + seed * 11) % 101 / (60 + 30 * seed):.2f},"
            f"{(row * 53 + seed) % 89 / 9:.2f},{classes[row % 3]}"
            for row in range(400 - 55 * seed)
        ]
        (self.folder / f"{site}.csv").write_text("\n".join(["crp,age,diagnosis", *rows]))
        config = {
            "name": site,
            "coordinator": self.environment["STARLING_COORDINATOR"],
            "state_dir": site,
            "threads": 1,
            "tells_scores": site != "south",
            "data.ward": {"kind": "table", "path": f"{site}.csv"},
            # `south` has fewer digits than its policy requires, so it declines every run on them.
            "data.digits": {"kind": "digits", "train": 3 if site == "south" else 100, "test": 10},
            "policy": {"runs": "all", "min_records": 5, "score_histograms": True},
        }
        self.start_daemon(site, "worker", config)

    def _start_proxy(self, upstream: str) -> None:
        self.proxy_port = free_port()
        (self.folder / "nginx.conf").write_text(NGINX.format(port=self.proxy_port, upstream=upstream))
        self.start("nginx", "nginx", "-p", self.folder, "-c", "nginx.conf", "-e", "stderr")
        wait_until(self._proxy_is_listening, "the proxy")

    def _proxy_is_listening(self) -> bool:
        assert not self.has_exited("nginx"), self.log("nginx")
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.proxy_port)) == 0

    def command(self, *arguments: str) -> str:
        """Run `starling` with these arguments and return its output."""
        return self.run("starling", *arguments)

    def submit(self, run_file: str, *flags: str) -> str:
        """Submit a run and return its id."""
        (self.folder / "run.toml").write_text(run_file)
        return str(self.query("run", "submit", "run.toml", *flags)[0]["id"])

    def json(self, path: str) -> Any:
        """Fetch a JSON page of the dashboard."""
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{self.url}/{path}") as response:
            return json.load(response)

    def wait_for_run(self, run: str, condition: Callable[[Any], object]) -> None:
        """Wait until the dashboard's JSON for `run` meets the condition."""
        wait_until(lambda: condition(self.json(f"runs/{run}.json")), f"the run {run}")
